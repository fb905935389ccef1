"""Services that all features share: routing to groups, subscriptions, encryption and background tasks."""
