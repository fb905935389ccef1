"""One of several ways, or some of several, and together again (WCP 4, 5, 6, 7)."""

from dataclasses import dataclass
from enum import Enum

from raftoral import Compute, Flow, Parallel, workflow


class Channel(Enum):
    MAIL = "Mail"
    PHONE = "Phone"
    LETTER = "Letter"


@dataclass(frozen=True)
class Wishes:
    first: Channel
    newsletter: bool
    gift: bool


@workflow("patterns.choice", version=1)
def choice(to: str, wishes: Wishes) -> Flow[list[str]]:
    match wishes.first:
        case Channel.MAIL:
            yield from Compute("mail", "mail.send", to)
        case Channel.PHONE:
            yield from Compute("phone", "phone.call", to)
        case Channel.LETTER:
            yield from Compute("letter", "post.letter", to)
    chosen = []
    if wishes.gift:
        chosen.append(Compute("gift", "shop.gift", to))
    if wishes.newsletter:
        chosen.append(Compute("newsletter", "shop.subscribe", to))
    done = yield from Parallel("chosen", *chosen)
    return list(done)
