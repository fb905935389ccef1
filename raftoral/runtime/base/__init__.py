"""What every feature needs: routing to groups, subscriptions, encryption of values, background tasks."""
