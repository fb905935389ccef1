"""A module that changes the context when an attempt imports it."""

import decimal
from contextvars import ContextVar

from tests.runtime.execution.tenants import tenant

currency = ContextVar("currency")
currency.set("EUR")
tenant.set(tenant.get().upper())
decimal.getcontext().rounding = decimal.ROUND_HALF_UP
decimal.getcontext().traps[decimal.Inexact] = True
