"""Schedules: calendars, their operations, and firing."""
