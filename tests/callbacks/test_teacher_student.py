"""TeacherAlignmentMonitor against angles computed in NumPy from the same weights."""

from __future__ import annotations

import logging
import math
from functools import partial

import numpy as np
import pytest
import torch
from support.training import Regression, batches, trainer

from lightning_sgd import TeacherAlignmentMonitor, TeacherStudent, TeacherStudentData
from lightning_sgd.callbacks.teacher_alignment_monitor import find_layer

KEY = "teacher_alignment"
SGD = partial(torch.optim.SGD, lr=0.1)


class Trained(TeacherStudent):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)


def watch(**settings):
    return TeacherAlignmentMonitor(**{"max_overhead": None, "save_figure": False, **settings})


def angles(students, teachers, up_to_sign=True):
    """The angle of every student to its nearest teacher, in NumPy."""
    units = [rows / np.linalg.norm(rows, axis=1, keepdims=True) for rows in (students, teachers)]
    cosines = units[0] @ units[1].T
    return np.arccos((np.abs(cosines) if up_to_sign else cosines).max(axis=1).clip(-1, 1))


def array(tensor):
    return tensor.detach().double().numpy()


def regression(tmp_path, monitor, **settings):
    model = Regression(SGD)
    run = trainer(tmp_path, callbacks=[monitor], **settings)
    run.fit(model, batches())
    return model, {key: float(value) for key, value in run.callback_metrics.items()}


def test_students_turn_towards_the_teacher_of_the_module(tmp_path, caplog):
    model, monitor = Trained(), watch(every_n_steps=100)
    run = trainer(tmp_path, callbacks=[monitor], max_epochs=5)
    with caplog.at_level(logging.INFO):
        run.fit(model, datamodule=TeacherStudentData(batch_size=1))
    expected = angles(array(model.weight), array(model.teacher))
    assert run.callback_metrics[f"{KEY}/max_angle"].item() == pytest.approx(
        expected.max(), rel=1e-4
    )
    assert run.callback_metrics[f"{KEY}/mean_angle"].item() == pytest.approx(
        expected.mean(), rel=1e-4
    )
    assert monitor.summary.times == [0, 100, 200, 300, 400, 500]
    found = monitor.summary.values[f"{KEY}/max_angle"]
    assert found[-1] < found[0] / 2
    assert "angles of the 12 neurons of `weight` to the 3 of `teacher`" in caplog.text


def test_without_a_teacher_the_first_weights_are_the_reference(tmp_path):
    first = array(Regression(SGD).net[0].weight)
    model, values = regression(tmp_path, watch(up_to_sign=False))
    expected = angles(array(model.net[0].weight), first, up_to_sign=False)
    assert values[f"{KEY}/max_angle"] == pytest.approx(expected.max(), rel=1e-4)
    assert values[f"{KEY}/max_angle"] > 0


def test_the_layer_is_the_first_one_that_is_trained():
    model = Regression(SGD)
    assert find_layer(model, None).name == "net.0.weight"
    model.net[0].requires_grad_(False)
    assert find_layer(model, None).name == "net.2.weight"


def test_a_resumed_run_keeps_the_first_weights(tmp_path):
    begin, rest = watch(every_n_steps=2), watch(every_n_steps=2)
    run = trainer(tmp_path, callbacks=[begin], max_steps=7, max_epochs=-1)
    run.fit(Regression(SGD), batches())
    run.save_checkpoint(tmp_path / "begin.ckpt")
    run = trainer(tmp_path, callbacks=[rest], max_steps=14, max_epochs=-1)
    run.fit(Regression(SGD), batches(), ckpt_path=tmp_path / "begin.ckpt", weights_only=True)
    first = array(Regression(SGD).net[0].weight)
    expected = angles(array(run.lightning_module.net[0].weight), first)
    assert rest.summary.values[f"{KEY}/max_angle"][-1] == pytest.approx(expected.max(), rel=1e-4)
    assert rest.summary.times[0] == 0


@pytest.mark.parametrize("wrapped", [True, False])
def test_a_layer_in_a_checkpoint_is_a_reference(tmp_path, wrapped):
    other = torch.randn(5, 4, generator=torch.Generator().manual_seed(3))
    state = {"features.weight": other, "features.bias": torch.zeros(5)}
    torch.save({"state_dict": state} if wrapped else state, tmp_path / "other.ckpt")
    monitor = watch(teacher_ckpt=str(tmp_path / "other.ckpt"), teacher="features.weight")
    model, values = regression(tmp_path, monitor)
    expected = angles(array(model.net[0].weight), array(other))
    assert values[f"{KEY}/mean_angle"] == pytest.approx(expected.mean(), rel=1e-4)


def test_a_wrong_name_is_refused_with_the_nearest_ones(tmp_path):
    with pytest.raises(
        ValueError, match=r"`weights` to be the name .*'net.0.wight'.*net\.0\.weight"
    ):
        regression(tmp_path, watch(weights="net.0.wight"))
    with pytest.raises(ValueError, match=r"`teacher` to be the name .*got 'net.0.bias'"):
        regression(tmp_path, watch(teacher="net.0.bias"))
    with pytest.raises(ValueError, match=r"`teacher_ckpt` to be a file, got 'none\.ckpt'"):
        regression(tmp_path, watch(teacher_ckpt="none.ckpt"))


def test_a_reference_with_other_inputs_is_refused(tmp_path):
    with pytest.raises(
        ValueError, match=r"`teacher` to be a layer with 4 inputs as `net.0.weight`"
    ):
        regression(tmp_path, watch(teacher="net.2.weight"))


def test_an_impossible_angle_is_refused():
    with pytest.raises(ValueError, match="`angle_threshold` to be between 0 and"):
        watch(angle_threshold=2.0)
    assert watch(angle_threshold=2.0, up_to_sign=False).angle_threshold < math.pi


def test_the_figure_has_a_curve_for_every_student(tmp_path):
    monitor = watch(every_n_steps=5, save_figure=True)
    regression(tmp_path, monitor)
    assert (tmp_path / "teacher_alignment.png").exists()
    (axes,) = monitor.plot().axes
    assert len(axes.lines) == 8 + 1  # and the threshold
