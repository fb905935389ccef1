"""Random stories. Each uses only a few features, so that those meet often (swarm testing).

A story also draws its own pace and its own rate of failures. Actions come in bursts, repeat an id, or wait for a call
of a service, because independent draws rarely produce these.
"""

from __future__ import annotations

from collections import defaultdict
from random import Random
from typing import get_args

from raftoral.interface.views import Overlap, Policy
from tests.harness.runs.bugs import add_bugs, twin_story
from tests.harness.runs.contests import contest_story
from tests.harness.runs.coordination import add_coordination
from tests.harness.runs.declared import add_declarations
from tests.harness.runs.hazards import add_hazards
from tests.harness.runs.holds import (
    add_bulk_verdicts,
    add_late_verdicts,
    let_rivals_lose,
    with_holds,
)
from tests.harness.runs.loops import looping_story
from tests.harness.runs.outages import add_outage
from tests.harness.runs.story import trees
from tests.harness.runs.times import add_times
from tests.harness.runs.turns import story_with_turns

LEAVES = (
    *("work", "book", "nap", "until", "value", "long", "log", "cell", "fail", "bug"),
    *("signal", "update", "tally", "either", "callback"),
)
GROUPS = (
    *("steps", "scope", "lease", "call", "start", "try", "regret"),
    *("race", "parallel", "each", "enough", "tolerate"),
)
OPTIONS = (
    *("tries", "filter", "timeout", "deadline", "heartbeat", "once", "queue", "part", "undo"),
    *("firm", "plain", "own_key", "generations", "newest", "absent"),
    *("queued", "reuse", "retention", "encrypted", "omit", "queued_child", "fair"),
)
"""Options of trees, and settings of the whole story."""
ACTIONS = (
    *("signal", "signal_with_start", "update", "query", "complete", "reject", "beat"),
    *("cancel", "terminate", "pause", "resume", "retry", "fork", "skip", "start_again", "launch"),
    "delete",
    *("migrate", "deploy", "canary", "amend", "set_version", "set_queue", "schedule"),
    *("crash", "restart", "look", "survey"),
)
SCHEDULING = (
    *("pause_schedule", "resume_schedule", "put_schedule"),
    *("trigger_schedule", "backfill_schedule"),
)

THEMES = (
    "call start work book fail retry cancel terminate try absent",
    "call start work retry start_again retention terminate fail",
    "queued work pause resume retry cancel terminate start_again set_queue crash generations",
    "work book queue tries set_queue pause cancel retry crash restart timeout deadline firm plain race",
    "book try regret race enough undo firm plain cancel retry skip fork fail crash",
    "book book regret fail skip skip cancel crash",
    "book book regret fail undo retry retry filter once",
    "launch launch deploy set_version retention signal reuse",
    "book parallel each enough tolerate race fail work cancel retry crash",
    "callback callback beat reject heartbeat cancel fork migrate",
    "work heartbeat part tries crash restart pause fork",
    "schedule nap signal cancel deploy set_version survey reuse crash",
    "lease race parallel work plain firm tries cancel retry terminate fail crash pause",
    "signal update tally either generations race retry cancel terminate fork crash fail reuse",
    "callback complete reject beat timeout heartbeat race generations retry terminate fail pause restart",
    "schedule work nap retry start_again terminate retention generations restart",
    "bug call book lease parallel race migrate amend cancel retry set_version fork pause",
    "work part once tries timeout heartbeat firm plain pause crash restart retry migrate",
    "canary launch fail bug newest call start set_version migrate survey",
    "delete delete call start work fail retry terminate cancel start_again generations fork crash look absent",
    "delete delete signal signal_with_start update fail terminate schedule retention reuse encrypted start survey",
    "canary launch fail deploy look retry",
    "either either signal update reuse",
    "signal signal_with_start signal_with_start either update generations fail retry cancel terminate pause reuse",
    "signal signal_with_start signal_with_start queued retention encrypted deploy set_version schedule start crash",
    "update signal tally reuse encrypted query crash",
    "lease lease book plain firm cancel cancel race",
    "lease book regret parallel cancel pause restart amend bug",
    "callback race timeout heartbeat beat pause restart",
    "start start work nap cancel terminate generations retry",
    "work parallel each queue tries omit crash retry fork",
    "long long work each race call generations retry fork migrate cancel crash encrypted",
    "each each signal callback call work queue tries fail look look retry crash",
    "work book tries omit timeout part fail retry pause",
    "call start queued_child fair each race work cancel terminate retry pause set_queue crash generations",
    "call start queued_child queued parallel fail work retry migrate fork pause retention encrypted",
    "queued queued fair fair queue work nap set_queue pause cancel",
)
"""Features that share state in the product. Most stories take half or more of one such set."""

COMPANIONS = {
    "signal": ("signal",),
    "update": ("update",),
    "tally": ("update",),
    "either": ("signal", "signal", "update"),
    "callback": ("complete", "reject", "beat"),
    "schedule": ("schedule", "schedule"),
    "lease": ("cancel",),
    "pause": ("resume",),
    "signal_with_start": ("signal_with_start",),
    "canary": ("launch", "launch"),
    "skip": ("cancel", "skip"),
}
"""The actions without which a feature does little."""

SCRIPTS = (
    *(["no"], ["limited"], ["lost"], ["hang"]),
    *(["big"], ["busy", "lost"], ["no"] * 2, ["busy"] * 9),
)
QUEUE_LIMITS = (
    {"concurrency": 1},
    {"rate": 1, "per": "2s"},
    {"concurrency": 2, "per_key": 1},
    {"concurrency": 1, "rate": 2, "per": "3s"},
)
SPANS = (0, 0.5, 1, 1, 2, 3)
GAPS = (0, 0, 0, 0.25, 0.25, 0.5, 0.5, 1, 1, 2)
PACES = (GAPS, GAPS, (0, 0, 0, 0.25))
INTERRUPTIONS = ("cancel", "terminate", "pause", "migrate", "fork", "amend", "crash", "restart")
"""Actions whose effect depends on the call that is in flight."""
SERVICES_OF = {"work": ("work",), "book": ("book", "unbook"), "lease": ("open", *["close"] * 3)}
COORDINATED = 1_000_000_000
"""From this seed on, two of three stories also have `tests.harness.runs.coordination`."""
WITH_HAZARDS = 3_000_000_000
"""From this seed on, stories may have `tests.harness.runs.hazards`."""
WITH_HOLDS, ONLY_HOLDS = 5_000_000_000, 7_000_000_000
"""From these seeds on, every second story and every story has the faults of `tests.harness.runs.holds`."""
WITH_LOOPS = 9_000_000_000
"""From this seed on, and below `WITH_BUGS`, every story is one of `tests.harness.runs.loops`."""
WITH_BUGS = WITH_LOOPS + 1_000_000
"""From this seed on, every second story has those faults, and stories may have `tests.harness.runs.bugs`."""
WITH_TURNS = WITH_BUGS + 1_000_000
"""From this seed on, every fourth of the other stories is one of `tests.harness.runs.turns`."""
WITH_LATE_VERDICTS = WITH_TURNS + 1_000_000
"""From this seed on, stories with those faults may have `add_late_verdicts`."""
WITH_CONTESTS = 9_004_000_000
"""From here on, a seventh of the stories are races between inlets."""
DECLARED = WITH_CONTESTS + 1_000_000
"""From this seed on, half of the stories have `tests.harness.runs.declared`."""
DEPTH_MAX = 3
GROUPS_UNTIL = 10
"""The number of trees in a run after which only leaves are added."""


def generate(seed, without=()):
    """Return the story of a seed. ``without`` names features that a place cannot play."""
    return let_rivals_lose(_story(seed, without))


def _story(seed, without):
    if seed >= WITH_CONTESTS and seed % 7 == 0:
        return contest_story(Random(f"contest {seed}"))
    if WITH_LOOPS <= seed < WITH_BUGS:
        return looping_story(Random(f"loops {seed}"))
    if seed >= WITH_BUGS and seed % 5 == 0:
        return twin_story(Random(f"twins {seed}"))
    if seed >= WITH_TURNS and seed % 4 == 3:
        return story_with_turns(Random(f"turns {seed}"))
    story = _Generator(Random(f"story {seed}"), {*without}).story()
    _add_expiring_child(story, Random(f"expiry {seed}"))
    _add_failing_end(story, Random(f"sagas {seed}"))
    add_outage(story, Random(f"outage {seed}"))
    _add_items(story, Random(f"items {seed}"))
    _add_slow_losers(story, Random(f"losers {seed}"))
    _add_reuse(story)
    if seed >= COORDINATED and seed % 3:
        add_coordination(story, Random(f"coordination {seed}"))
    if seed >= WITH_HAZARDS:
        add_hazards(story, Random(f"hazards {seed}"))
    if seed >= WITH_HOLDS and (seed % 2 or ONLY_HOLDS <= seed < WITH_BUGS):
        story = with_holds(story, Random(f"holds {seed}"))
        add_bulk_verdicts(story, Random(f"bulk verdicts {seed}"))
        if seed >= WITH_LATE_VERDICTS:
            add_late_verdicts(story, Random(f"late verdicts {seed}"))
    if seed >= WITH_BUGS and seed % 5 in (1, 2):
        add_bugs(story, Random(f"bugs {seed}"))
    if seed >= WITH_BUGS and seed % 5 in (2, 3):
        add_times(story, Random(f"times {seed}"))
    if seed >= DECLARED and (random := Random(f"declared {seed}")).random() < 0.5:
        add_declarations(story, random, [*trees(story)])
    if Random(f"throttle {seed}").random() < 0.25:
        story["throttled"] = True
    return story


def _add_reuse(story):
    """Free ids early, and use that of ``r0`` again, if nothing else in the story can start an id twice."""
    restarts = {"signal_with_start", "start_again", "delete"} & {
        each["do"] for each in story["actions"]
    }
    has_child = any(kind == "start" for kind, *_ in trees(story))
    if has_child and "retention" in story and not (restarts or "schedule" in story):
        story["id_retention"] = story["retention"]
        story["actions"].append({"do": "reuse_id"})


def _add_expiring_child(story, random):
    """In some stories with retention and a retry, add a run that fails long after its child, and retry it."""
    has_retry = any(each["do"] == "retry" for each in story["actions"])
    if has_retry and "retention" in story and random.random() < 0.3:
        steps = [
            "steps",
            "steps0",
            {},
            ["work", "work0", {}],
            ["work", "work00", {"script": ["no"]}],
        ]
        after = ["nap", "nap0", {"s": random.choice((5, 18))}], ["fail", "fail0", {}]
        attempt = ["try", "try0", {}, ["call", "call0", {}, steps], *after]
        story["runs"].append({"generations": [["generation", "g", {}, attempt]]})
        story["actions"].append({"do": "retry", "gap": 8, "patient": True})


def _add_failing_end(story, random):
    """In half of the stories with a retry, end a run with a step that fails, and retry it at the end."""
    if any(each["do"] == "retry" for each in story["actions"]) and random.random() < 0.5:
        generation = story["runs"][0]["generations"][0]
        generation.append(["work", "work0", {"script": ["no"] * random.randint(1, 2)}])
        retry = {"do": "retry", "gap": 8, "patient": True}
        story["actions"] += [retry, {**retry}]


def _add_slow_losers(story, random):
    """Give some races of messages a step that is slow to stop.

    Independent draws rarely interrupt a race while it waits for that loser, so some stories start with this.
    """
    races = [tree for tree in trees(story) if tree[0] == "either" and random.random() < 0.4]
    if races and random.random() < 0.5:
        races.append(first := ["either", "either900", {"update": True}])
        if kind := random.choice(("", "race", "parallel", "enough")):
            booked = ["steps", "steps900", {}, ["book", "book900", {}], first]
            first = [kind, f"{kind}900", {}, booked, ["nap", "nap900", {"s": random.choice(SPANS)}]]
        story["runs"][0]["generations"][0].insert(3, first)
        actions = [
            random.choice(("signal", "update")),
            random.choice(("cancel", "cancel", "query")),
        ]
        story["actions"][:0] = [{"do": do, "gap": 0.3} for do in actions]
    for number, race in enumerate(races, 900):
        race.append(["work", f"work{number}", {"takes": 3, "plain": True}])


def _add_items(story, random):
    """Let most steps emit in a third of the stories. Streams meet every feature, so they belong to no theme."""
    if random.random() < 1 / 3:
        for kind, _, options, *_ in trees(story):
            if kind in SERVICES_OF and random.random() < 0.8:
                options["emits"] = True


class _Generator:
    def __init__(self, random, without):
        self.random = random
        self.count = 0
        leaves = self.some(LEAVES, 1, 4) + self.some(("work", "book"), 0, 2)
        groups, actions = self.some(GROUPS, 1, 4), self.some(ACTIONS, 1, 5)
        options = self.some(OPTIONS, 0, 6)
        if self.maybe(0.8):
            share, others = random.choice((0.5, 0.7, 0.9)), int(self.maybe(0.6))
            theme = [each for each in random.choice(THEMES).split() if self.maybe(share)]
            leaves = leaves[:others] + [each for each in theme if each in LEAVES]
            groups = groups[:others] + [each for each in theme if each in GROUPS]
            actions = actions[:others] + [each for each in theme if each in ACTIONS]
            options = options[: 6 if others else 2] + [each for each in theme if each in OPTIONS]
        if self.maybe(0.25):
            actions += ["retry", random.choice(("cancel", "terminate", "retry"))]
        actions += [
            other for each in leaves + groups + actions for other in COMPANIONS.get(each, ())
        ]
        leaves += ["book"] * ("skip" in actions or "undo" in options)
        # These take time, so that runs live long enough to meet the callers.
        leaves += [random.choice(("work", "book", "nap"))] * random.randint(1, 2)
        self.without = without
        self.leaves = [each for each in leaves if each not in without] or ["nap"]
        self.groups = [each for each in groups if each not in without]
        self.actions = [each for each in actions if each not in without]
        self.options = {*options} - without
        self.gaps, self.scripted = random.choice(PACES), random.choice((0.1, 0.3, 0.6))
        self.scheduling = SCHEDULING
        self.decks = defaultdict(list)

    def deal(self, name):
        """Draw from the story's leaves, groups or actions without replacement, so that each one occurs early."""
        deck, cards = self.decks[name], getattr(self, name)
        deck += [] if deck else self.random.sample(cards, len(cards))
        return deck.pop()

    def some(self, choices, least, most):
        return self.random.sample(choices, self.random.randint(least, most))

    def maybe(self, probability):
        return self.random.random() < probability

    def uses(self, option, probability=0.6):
        """Return whether to use an option here: only if the story has it."""
        return option in self.options and self.maybe(probability)

    def pick(self, probability, **options):
        """Return each of the options with that probability."""
        return {name: value for name, value in options.items() if self.maybe(probability)}

    def story(self):
        random = self.random
        count = random.randint(2, 4) if "queued" in self.options else random.choice((1, 1, 2))
        count += 2 * ({"queued", "fair"} <= self.options)
        story = {"runs": [self.run() for _ in range(count)], "actions": self.all_actions()}
        if "queue" in self.options:
            story["step_queue"] = dict(random.choice(QUEUE_LIMITS))
        if "queued" in self.options:
            story["run_queue"] = dict(random.choice(QUEUE_LIMITS))
        if "queued_child" in self.options:
            story["child_queue"] = dict(random.choice(QUEUE_LIMITS))
        for queue in {"step_queue", "run_queue", "child_queue"} & {*story}:
            story[queue] |= {"fair": True} if "fair" in self.options else {}
        if "retention" in self.options:
            story["retention"] = random.choice((2, 5))
        if "encrypted" in self.options:
            story["encrypted"] = True
        if "omit" in self.options:
            story["failures_recorded"] = random.choice((0, 1, 2))
        if "long" in self.leaves:
            story["long_after"] = random.choice((2, 5, 10))
        if "schedule" in self.actions:
            story["schedule"] = {"overlap": random.choice(get_args(Overlap))}
            story["schedule"] |= self.pick(
                0.3, zone="Asia/Tokyo", version=1, catch_up="4s", start=4
            )
        return story

    # -------------------------------------------------------------- trees
    def run(self):
        self.count = 0
        count = self.random.randint(2, 3) if self.options & {"generations", "newest"} else 1
        run = {"generations": [self.generation() for _ in range(count)]}
        if "queued" in self.options:
            run |= {"queue": self.random.choice("kkl"), **self.pick(0.3, priority=1)}
        return run

    def generation(self):
        options = self.pick(0.5, cell=True, named=True) | (
            {"newest": True} if self.uses("newest") else {}
        )
        parts = [self.tree(0) for _ in range(self.random.randint(1, 4))]
        return ["generation", "g", options, *parts]

    def tree(self, depth):
        self.count += 1
        nests = self.groups and depth < DEPTH_MAX and self.count < GROUPS_UNTIL and self.maybe(0.5)
        kind = self.deal("groups" if nests else "leaves")
        name, options = f"{kind}{self.count}", self.tree_options(kind)
        return [
            kind,
            name,
            options,
            *[self.tree(depth + 1) for _ in range(self.width(kind, depth))],
        ]

    def width(self, kind, depth):
        """Return the number of parts."""
        match kind:
            case "callback":
                return int(depth < DEPTH_MAX and self.maybe(0.3))
            case "call" | "start":
                return 1 + self.uses("generations", 0.3)
            case "lease" | "scope" | "regret" | "each":
                return 1
            case "try":
                return self.random.randint(1, 2)
            case _:
                return self.random.randint(2, 3) if kind in GROUPS else 0

    def tree_options(self, kind):
        random = self.random
        match kind:
            case "work":
                options = self.step() | ({"own_key": True} if self.uses("own_key") else {})
                return options | ({"large": self.count} if self.count % 2 else {})
            case "lease":
                return self.step()
            case "book":
                options = self.step(parts=("same", "fresh"))
                if self.uses("undo"):
                    return options | {
                        "undo": self.step(SCRIPTS[:4] + SCRIPTS[6:7] * 3, 0.7, parts=())
                    }
                return options | self.pick(
                    0.8 if "skip" in self.actions else 0.3, refusals=random.choice((1, 4, 6))
                )
            case "nap" | "until":
                return {"s": random.choice(SPANS)}
            case "fail" if "canary" in self.actions:
                return self.pick(0.8, version=2)
            case "signal":
                return {
                    "name": random.choice("aab"),
                    **self.pick(0.4, timeout=random.choice(SPANS), unattended=True, default=True),
                }
            case "either":
                return self.pick(0.3, update=True)
            case "callback":
                limits = [
                    each for each in ("timeout", "heartbeat") if self.uses(each) or self.maybe(0.4)
                ]
                return {each: random.choice((2.2, 2.2, 3.3)) for each in limits}
            case "call" | "start":
                options = self.pick(0.2, at=1, named=True)
                if kind == "start":
                    options["close"] = random.choice(("abandon", "cancel", "terminate"))
                if self.uses("queued_child", 0.8):
                    options |= {"queue": random.choice("kkl"), **self.pick(0.2, priority=1)}
                if self.uses("absent", 0.2):
                    options |= random.choice(({"of": "nothing"}, {"at": 2}))
                return options
            case "race":
                return self.pick(0.3, named=True, limit=2)
            case "parallel" | "each":
                return self.pick(0.5, named=True, limit=1)
            case "enough" | "tolerate":
                options = self.pick(0.4, named=True, limit=1, failures=0, percent=50)
                return options | self.pick(0.5, each=True)
            case _:
                return {}

    def step(self, scripts=SCRIPTS, scripted=None, parts=("same", "same", "fresh", "big")):
        random = self.random
        options = {
            "takes": random.choice(SPANS),
            **self.pick(scripted or self.scripted, script=[*random.choice(scripts)]),
        }
        if self.uses("tries"):
            options |= {"tries": random.randint(2, 3), **self.pick(0.3, backoff=True, policy=True)}
        if self.uses("filter"):
            options.setdefault("tries", 2)
            options |= random.choice(({"never": ["No"]}, {"only": ["ConnectionError"]}))
        if self.uses("queue"):
            options |= {"queue": random.choice("kl"), **self.pick(0.5, priority=1)}
        if parts and self.uses("part"):
            options["part"] = random.choice(parts)
        options |= {each: True for each in ("once", "firm", "plain") if self.uses(each)}
        limits = {"timeout": 1.6, "deadline": 2.6, "heartbeat": 2.4}
        if limits := {name: limit for name, limit in limits.items() if self.uses(name)}:
            options |= {
                **limits,
                "takes": min(options["takes"], 1),
            }
        return options | self.pick(0.4, beats=True)

    # -------------------------------------------------------------- actions
    def all_actions(self):
        actions = []
        needs_two = {"migrate", "set_version"} & {*self.actions} or self.uses("newest", 0.5)
        if "canary" in self.actions:
            actions.append(self.action("canary"))
        elif needs_two and "deploy" not in self.without:
            actions.append({"do": "deploy"})
        for _ in range(self.random.randint(1, 10) if self.actions else 0):
            do = self.deal("actions")
            actions.append(self.action(self.deal("scheduling") if do == "schedule" else do))
            if do in ("signal", "signal_with_start", "update", "launch") and self.maybe(0.4):
                actions += self.burst(actions[-1])
            elif "id" in actions[-1] and self.maybe(0.2):
                actions.append(self.follower(actions[-1], "who", "id"))
            if do in ("cancel", "terminate") and "retry" in self.actions and self.maybe(0.7):
                actions.append(self.action("retry"))
        return actions

    def follower(self, action, *same):
        """Return another action of the same kind that follows at once, and has the ``same`` options."""
        other = {key: each for key, each in self.action(action["do"]).items() if key not in same}
        return other | {key: action[key] for key in same if key in action} | {"gap": 0}

    def burst(self, action):
        return [self.follower(action, "who") for _ in range(self.random.randint(1, 2))]

    def action(self, do):
        action = {"do": do, "gap": self.random.choice(self.gaps), **self.action_options(do)}
        services = [
            each for kind in self.leaves + self.groups for each in SERVICES_OF.get(kind, ())
        ]
        if do in INTERRUPTIONS and services and self.maybe(0.5):
            action["during"] = self.random.choice(services)
        action |= self.pick(0.4, who=self.random.randrange(1, 6)) | self.pick(0.15, blind=True)
        if "reuse" in self.options:
            action["id"] = self.random.choice("xy")
        elif self.maybe(0.7 if do in SCHEDULING else 0.4):
            action["id"] = f"id{self.random.randrange(10**6)}"
        if do in ("retry", "delete", "start_again", "skip", "complete", "reject", "beat"):
            action |= self.pick(0.7, patient=True)
        return action

    def action_options(self, do):
        random = self.random
        match do:
            case "signal":
                return {"name": random.choice("aab"), **self.pick(0.2, by="ann")}
            case "signal_with_start":
                options = self.pick(0.2, by="ann", absent=True, version=1)
                return options | {"name": random.choice("aab"), "gap": random.choice((*GAPS, 5, 9))}
            case "update":
                name = random.choice("ut") if "tally" in self.leaves else "u"
                return {
                    "name": name,
                    **self.pick(0.25, unwelcome=True, timeout=2),
                    **self.pick(0.5, by="ann"),
                }
            case "cancel" | "terminate" | "pause" | "skip":
                return self.pick(0.6, by="ann", reason="because")
            case "resume":
                return self.pick(0.3, by="ann")
            case "retry":
                options = self.pick(0.25, new_keys=True, twice=True, dry_run=True, by="ann")
                if {"deploy", "canary", "migrate", "set_version"} & {*self.actions}:
                    options |= self.pick(0.4, version=random.choice((1, 2, 2)), other_undo=True)
                return options
            case "fork":
                return {
                    "position": random.randrange(12),
                    **self.pick(0.4, version=random.choice((1, 2))),
                }
            case "delete":
                return self.pick(0.4, dry_run=True, compact=True, race=random.randrange(40))
            case "start_again":
                return {"policy": random.choice(("retry_failed", *get_args(Policy)))}
            case "launch":
                options = {"call": random.choice(("start", "start_run", "run"))}
                options["policy"] = random.choice(get_args(Policy))
                return options | self.pick(0.4, version=1, named=True)
            case "migrate":
                return self.pick(0.25, version=1, other_undo=True)
            case "canary":
                options = {"call": random.choice(("deploy", "deploy_all", "set_version"))}
                return options | {"percent": random.choice((50, 90)), **self.pick(0.8, limit=True)}
            case "set_version":
                state = random.choice(("active", "retiring", "removed"))
                return {"state": state, **self.pick(0.25, version=2)}
            case "set_queue":
                options = self.pick(0.66, hold=True) | self.pick(0.3, flip=True)
                return {"queue": random.choice(("steps", "runs", "children")), **options}
            case "crash" | "restart":
                return {"down": random.choice((0, 0, 1, 8))}
            case "pause_schedule":
                return self.pick(0.5, reason="because")
            case _:
                return {}
