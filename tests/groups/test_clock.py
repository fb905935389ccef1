"""The time of a group: what it follows, how fast, and what it does not believe."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest

from raftoral.groups.clock import GroupClock, PeerClocks, SystemClock
from raftoral.ids import Millis, NodeId
from raftoral.system import platforms

START = 1_700_000_000_000
HOUR = 3_600_000


class Machines:
    """Three machines as the first of them sees them; its group begins with the right time."""

    def __init__(self) -> None:
        self.seconds = 100.0
        self.passed = 0
        self.suspended = 0
        self.ahead = [0, 0, 0]
        self.peers = PeerClocks(self)
        self.clock = GroupClock(self.boottime, self.peers.median, Millis(START))
        self.clock.lead()
        self.wait(1)

    def monotonic(self) -> float:
        """Return a clock that stands still while the machine sleeps."""
        return self.seconds

    def boottime(self) -> float:
        """Return a clock that includes the suspends."""
        return self.seconds + self.suspended

    def wall(self, machine: int = 0) -> Millis:
        """Return the wall clock of a machine."""
        return Millis(START + self.passed + self.ahead[machine])

    def beat(self) -> None:
        """Hear from all peers, then look, as a host does on each beat."""
        for machine in (1, 2):
            self.peers.heard(NodeId(machine))
            self.peers.record_wall(NodeId(machine), self.wall(machine))
        self.clock.now()
        self.peers.update_median()

    def wait(self, seconds: int) -> int:
        """Let time pass; return by how much the group's time went on."""
        before = self.clock.now()
        for _ in range(seconds * 10):
            self.seconds += 0.1
            self.passed += 100
            self.beat()
        return self.clock.now() - before

    def sleep(self, seconds: int) -> None:
        """Pause all machines without telling them, as the host of virtual machines does."""
        self.passed += seconds * 1_000
        self.beat()

    def suspend(self, seconds: int) -> None:
        """Suspend all machines. No beat follows yet."""
        self.passed += seconds * 1_000
        self.suspended += seconds

    @property
    def late(self) -> int:
        """By how much the group's time is behind the real one."""
        return START + self.passed - self.clock.now()


def near(value: float, wanted: float) -> bool:
    """Tell whether both are the same, but for a beat."""
    return abs(value - wanted) <= 200


def test_one_wrong_clock_of_three_changes_nothing() -> None:
    """Whichever clock is set wrong, ours too, the group's time goes on as before."""
    machines = Machines()
    for machine in range(3):
        for ahead in (-HOUR, -30_000, 30_000, HOUR):
            machines.ahead[machine] = ahead
            assert near(machines.wait(70), 70_000)
            assert near(machines.late, 0)
        machines.ahead[machine] = 0


def test_the_delay_of_the_network_does_not_make_the_time_lag() -> None:
    """It makes the clocks of both peers seem to be behind."""
    machines = Machines()
    machines.ahead = [0, -30, -40]
    machines.wait(5)
    assert machines.late <= 1


def test_after_a_short_sleep_the_time_is_right_at_once() -> None:
    """Machines that slept for less than a minute wake up with timers that are due."""
    machines = Machines()
    machines.sleep(55)
    assert machines.late == 0


def test_a_long_jump_counts_once_it_has_lasted_for_a_minute() -> None:
    """After an hour's sleep the group is right a minute later."""
    machines = Machines()
    machines.sleep(3_600)
    assert near(machines.wait(59), 59_000)
    assert near(machines.late, HOUR)
    machines.wait(2)
    assert near(machines.late, 0)


def test_clocks_that_are_days_ahead_for_some_seconds_change_nothing() -> None:
    """A jump that does not last is never followed, nor the highest point of one that does."""
    machines = Machines()
    machines.ahead = [8 * 24 * HOUR] * 3
    assert near(machines.wait(14), 14_000)
    machines.ahead = [0] * 3
    assert near(machines.wait(70), 70_000)
    machines.ahead = [HOUR] * 3
    machines.wait(59)
    machines.ahead = [8 * 24 * HOUR] * 3
    machines.wait(2)
    assert near(machines.late, -HOUR)


def test_a_group_that_is_ahead_goes_at_half_speed_until_the_clocks_have_caught_up() -> None:
    """Its time never goes back and never stands still, however often it is asked for."""
    machines = Machines()
    machines.ahead = [-40_000] * 3
    machines.beat()
    before = machines.clock.now()
    for _ in range(10_000):
        machines.seconds += 0.000_1
        machines.clock.now()
    machines.passed += 1_000
    assert near(machines.clock.now() - before, 500)
    assert near(machines.wait(19), 9_500)
    assert near(machines.wait(70), 40_000)
    assert near(machines.late, 40_000)


def test_clocks_that_are_behind_for_a_while_cost_half_of_it() -> None:
    """Back with the right time, the group does not wait for a minute to be right."""
    machines = Machines()
    machines.ahead = [-HOUR] * 3
    assert near(machines.wait(14), 7_000)
    machines.ahead = [0] * 3
    machines.wait(1)
    assert near(machines.late, 0)


def test_a_group_that_stood_still_begins_with_the_time_of_now() -> None:
    """What was stored yesterday does not hold up today's leader, nor does an old entry."""
    machines = Machines()
    clock = GroupClock(machines.boottime, machines.peers.median, Millis(START - 24 * HOUR))
    clock.lead()
    clock.observe(Millis(START - 23 * HOUR))
    assert near(clock.now(), START + machines.passed)


def test_what_was_stamped_and_never_committed_does_not_count() -> None:
    """A leader that was cut off with a wrong clock follows the group's time again."""
    machines = Machines()
    machines.ahead = [30_000] * 3
    machines.wait(1)
    machines.clock.follow()
    machines.ahead = [0] * 3
    machines.beat()
    assert near(machines.late, 0)


def test_a_peer_counts_for_a_minute_after_it_was_heard_last() -> None:
    """A lost connection does not change what the median is; a lost node does in the end."""
    machines = Machines()
    machines.ahead[0] = HOUR
    machines.wait(1)
    assert machines.peers.off_by() == HOUR
    machines.seconds += 59
    machines.passed += 59_000
    machines.peers.update_median()
    assert machines.peers.off_by() == HOUR
    machines.seconds += 2
    machines.peers.update_median()
    assert (machines.peers.off_by(), machines.peers.offsets()) == (0, {})


@pytest.mark.parametrize("seconds", [5, 61, 8 * 3_600])
def test_after_a_suspend_the_time_is_right_before_the_first_beat(seconds: int) -> None:
    """It does not jump later, no peer seems silent, and no clock seems wrong."""
    machines = Machines()
    machines.suspend(seconds)
    assert near(machines.late, 0)
    machines.peers.update_median()
    assert near(machines.peers.off_by(), 0)
    assert machines.peers.seconds_since(NodeId(1)) == 0
    assert near(machines.wait(70), 70_000)


def test_a_suspend_does_not_make_a_wrong_clock_count() -> None:
    """Only the time of the suspend is followed, whether the clocks jumped before or during it."""
    for before, during in ((24 * HOUR, 24 * HOUR), (0, 24 * HOUR)):
        machines = Machines()
        machines.ahead = [before] * 3
        machines.wait(5)
        machines.suspend(3_600)
        machines.ahead = [during] * 3
        machines.wait(14)
        assert near(machines.late, 0)


@pytest.mark.parametrize(
    ("clocks", "expected"),
    [
        ({"CLOCK_MONOTONIC_RAW": 4, "CLOCK_BOOTTIME": 7}, 7),
        ({"CLOCK_MONOTONIC_RAW": 4, "CLOCK_UPTIME_RAW": 8}, 4),
        ({}, None),
    ],
    ids=["Linux", "macOS", "Windows"],
)
def test_each_system_has_its_own_clock_for_suspends(monkeypatch, clocks, expected) -> None:
    """The clock is chosen by the names that `time` has."""
    monkeypatch.setattr(platforms, "time", SimpleNamespace(**clocks))
    assert platforms.boottime_clock() == expected


def test_the_system_clock_reads_that_clock() -> None:
    """Its boot time lies between two direct readings."""
    clock = platforms.boottime_clock()
    assert time.clock_gettime(clock) <= SystemClock().boottime() <= time.clock_gettime(clock)
