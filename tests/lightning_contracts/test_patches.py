"""The patch helper: stacking, removal in any order, copies, and missing targets."""

import copy
import gc
import pickle
import weakref
from inspect import signature
from itertools import permutations

import lightning
import pytest

from lightning_sgd._lightning.patches import MissingTargetError, Patches, assign, require


class Loop:
    def __init__(self):
        self.interval = 0

    def run(self, start=""):
        return start

    @property
    def done(self):
        return False


def appending(owner, letter):
    patches = Patches()
    patches.wrap(owner, "run", lambda original, *args: original(*args) + letter)
    return patches


@pytest.mark.parametrize("on_class", [False, True])
@pytest.mark.parametrize("order", list(map("".join, permutations("abc"))))
def test_stacked_wrappers_are_removed_in_any_order(order, on_class):
    kind = type("Own", (Loop,), {})
    loop = kind()
    owner = kind if on_class else loop
    active = {letter: appending(owner, letter) for letter in "abc"}
    for letter in order:
        assert loop.run(">") == ">" + "".join(active)
        active.pop(letter).remove()
    assert loop.run(">") == ">"
    assert "run" not in vars(owner)


@pytest.mark.parametrize("order", list(permutations([1, 2, 3])))
def test_the_newest_remaining_value_applies(order):
    loop, active = Loop(), {value: Patches() for value in (1, 2, 3)}
    for value, patches in active.items():
        patches.replace(loop, "interval", value)
    for value in order:
        active.pop(value).remove()
        assert loop.interval == max(active, default=0)


def test_a_wrapper_falls_back_when_the_replacement_below_it_is_removed():
    loop, below = Loop(), Patches()
    below.replace(loop, "run", lambda: "replaced")
    appending(loop, "a")
    assert loop.run() == "replaceda"
    below.remove()
    assert loop.run() == "a"


def test_the_patch_of_another_library_between_two_of_ours_survives():
    loop = Loop()
    first = appending(loop, "a")
    theirs = loop.run
    loop.run = lambda: theirs() + "x"
    second = appending(loop, "b")
    first.remove()
    assert loop.run() == "xb"
    second.remove()
    assert loop.run() == "x"


def test_removing_twice_leaves_a_later_patch():
    loop = Loop()
    first = appending(loop, "a")
    first.remove()
    appending(loop, "b")
    first.remove()
    assert loop.run() == "b"


def test_a_wrapper_keeps_the_signature_that_lightning_inspects():
    loop = Loop()
    appending(loop, "a")
    assert signature(loop.run) == signature(Loop().run)


def test_a_block_removes_its_patches_after_an_exception():
    loop = Loop()
    with pytest.raises(KeyError), Patches() as patches:
        patches.replace(loop, "interval", 1)
        raise KeyError
    assert loop.interval == 0


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_a_copied_handle_restores_the_copied_owner(clone):
    loop, patches = Loop(), Patches()
    patches.replace(loop, "run", "abc".upper)
    other, its_patches = clone((loop, patches))
    assert other.run() == "ABC"
    its_patches.remove()
    assert vars(other) == vars(Loop())
    assert loop.run() == "ABC"


def test_a_removed_patch_frees_its_owner_without_a_garbage_collection():
    loop = Loop()  # such as the fetcher of a reloaded loader, whose workers end with it
    appending(loop, "a").remove()
    alive = weakref.ref(loop)
    del loop
    assert alive() is None


def test_a_patch_that_is_never_removed_does_not_keep_its_owner_alive():
    loop = Loop()
    appending(loop, "a")
    alive = weakref.ref(loop)
    del loop
    gc.collect()
    assert alive() is None


@pytest.mark.parametrize("on_class", [False, True])
@pytest.mark.parametrize(
    "use",
    [
        require,
        lambda owner, name: assign(owner, name, 1),
        lambda owner, name: Patches().replace(owner, name, 1),
        lambda owner, name: Patches().wrap(owner, name, print),
    ],
)
def test_a_missing_target_is_named_with_version_and_remedy(use, on_class):
    owner = Loop if on_class else Loop()
    with pytest.raises(MissingTargetError, match=r"`Loop\._gone`.*Upgrade lightning-sgd") as error:
        use(owner, "_gone")
    assert f"Lightning {lightning.__version__}" in str(error.value)
    assert not hasattr(owner, "_gone")


def test_a_property_is_rejected_because_it_would_hide_the_patch():
    with pytest.raises(MissingTargetError, match=r"`Loop\.done`, which is a property"):
        Patches().replace(Loop(), "done", True)
