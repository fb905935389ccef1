"""Pydantic cannot dump a set of models as Python objects."""

from pydantic import BaseModel

from raftoral import Compute, Flow, durable
from raftoral.testing import Call, run


class Coupon(BaseModel, frozen=True):
    """A hashable model."""

    code: str


class Cart(BaseModel):
    """A model with a set of them."""

    coupons: set[Coupon]


@durable
def redeem(cart: Cart) -> Flow[Cart]:
    """Pass the cart on."""
    yield from Compute("price", "price", cart)
    return cart


def test_a_test_can_pass_a_set_of_models():
    """The call has the members as a list."""
    cart = Cart(coupons={Coupon(code="b"), Coupon(code="a")})
    assert run(redeem, cart, mocks={"price": None}).result == cart
    assert Call("price", cart).args == ({"coupons": [{"code": "a"}, {"code": "b"}]},)
