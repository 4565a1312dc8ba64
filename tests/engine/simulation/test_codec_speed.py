"""`plan` and `simulate` time a custom codec as they time a built-in one, and warn about a codec without a speed."""

import json
from dataclasses import dataclass

import pytest
import torch

import ptcollect as pc

LINK = pc.Link("10gbit")
PARAMS = {"w": torch.zeros(64, 1024)}


@dataclass(frozen=True, repr=False)
class my_int8(pc.codecs.BlockCodec):
    bits, levels, scale_dtype = 8, 127, torch.float32
    block: int = 256

    def quantised(self, rows):
        scale = rows.abs().amax(1) / 127
        return scale, (rows / scale.clamp(min=1e-37).unsqueeze(1)).round()


class labeled(my_int8):
    def __repr__(self):
        return "Q8"


def make_local_codec():
    @dataclass(frozen=True)  # its repr starts with the function's name
    class local_int8(my_int8):
        pass

    return local_int8()


def plan(codec, speed, **options):
    sync = pc.chain(pc.compress(codec), pc.average())
    return pc.plan(sync, PARAMS, world=4, link=LINK, codec_speed=speed, **options).seconds


def plan_one_rank(codec, speed):
    return plan(codec, speed, every_rank=False)


def simulate(codec, speed):
    sync = pc.chain(pc.compress(codec), pc.average())
    return max(pc.simulate(sync, [PARAMS] * 4, link=LINK, codec_speed=speed).seconds)


every_prediction = pytest.mark.parametrize("predict", [plan, plan_one_rank, simulate])


@every_prediction
@pytest.mark.parametrize("codec", [my_int8(), pc.codecs.sqrt8()], ids=repr)
def test_a_codec_without_a_speed_warns_once_with_the_fix(predict, codec):
    message = f'codec_speed has no entry for {codec.name}, .*codec_speed={{"{codec.name}": '
    with pytest.warns(UserWarning, match=message) as caught:
        seconds = predict(codec, {"int8": 1e9})
    assert [each.filename for each in caught] == [__file__]
    assert seconds == predict(codec, None)


@every_prediction
@pytest.mark.parametrize(
    ("codec", "key"),
    [(my_int8(), "my_int8"), (my_int8(), "my_int8()"), (labeled(), "Q8"), (make_local_codec(), "local_int8")],
    ids=["name", "repr", "custom repr", "local class"],
)
def test_a_custom_codec_takes_the_time_of_its_built_in_twin_at_the_same_speed(predict, codec, key):
    seconds = predict(codec, {key: 1e8})
    assert seconds == pytest.approx(predict("int8", {"int8": 1e8}))
    assert seconds > predict(codec, None)


def test_one_file_of_speeds_serves_all_pipelines_of_a_comparison(tmp_path):
    path = tmp_path / "speeds.json"
    path.write_text(json.dumps({"int8": 1e9, "my_int8": 1e8, "my_int8(64)": 1e7}))
    assert plan("int8", path) < plan(my_int8(), path) < plan(my_int8(64), path)


def test_a_scheduled_codec_is_timed_by_its_name():
    assert plan(lambda step: my_int8(), {"my_int8": 1e8}) == pytest.approx(plan(my_int8(), {"my_int8": 1e8}))


def test_a_misspelled_name_raises_and_lists_the_custom_codecs():
    with pytest.raises(ValueError, match=r"unknown codec 'myint8'; expected one of 'bf16'.*'my_int8'"):
        plan(my_int8(), {"myint8": 1e9})
