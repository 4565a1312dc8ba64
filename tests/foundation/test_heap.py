"""Tests the search of the heap for objects that the user did not pass to ptcollect."""

import gc
import sys
import threading
import weakref

from ptcollect.foundation.heap import find_instances


class Base:
    __slots__ = ("value",)


class Left(Base):
    pass


class Right(Base):
    pass


class Both(Left, Right):
    pass


def test_each_instance_of_a_class_and_its_subclasses_is_found_once():
    instances = [Base(), Left(), Right(), Both()]
    instances[0].value = Left  # it refers to that class without being an instance
    assert sorted(map(id, find_instances(Base))) == sorted(map(id, instances))
    assert sorted(map(id, find_instances(Left))) == sorted(map(id, instances[1::2]))
    assert sorted(map(id, find_instances(Left, Right))) == sorted(map(id, instances[1:]))


def test_a_search_does_not_break_a_tuple_that_another_thread_is_building():
    # `tuple()` can raise SystemError if anything else refers to the unfinished tuple.
    started, searched, results = threading.Event(), threading.Event(), []

    def generate():
        started.set()
        searched.wait()
        yield from range(100)

    def switch_threads(frame, event, function):
        if event == "c_return" and function.__module__ == "gc":
            searched.set()
            builder.join()

    builder = threading.Thread(target=lambda: results.append(tuple(generate())), daemon=True)
    builder.start()
    started.wait()
    sys.setprofile(switch_threads)
    try:
        find_instances(Base)
    finally:
        sys.setprofile(None)
    assert results == [tuple(range(100))]


def test_a_search_of_frozen_objects_keeps_no_variable_of_its_caller_alive():
    frozen, variable = Base(), Left()
    reference = weakref.ref(variable)
    gc.freeze()
    gc.disable()
    try:
        assert id(frozen) in map(id, find_instances(Base, at_least=2))
        del variable
        assert reference() is None
    finally:
        gc.enable()
        gc.unfreeze()
