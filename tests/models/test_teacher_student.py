"""The student is trained by the exact loss or by samples, and finds the teacher."""

from __future__ import annotations

import pytest
import torch
from support.training import trainer

from lightning_sgd import (
    NoEffectWarning,
    TeacherStudent,
    TeacherStudentData,
    abs_population_loss,
    make_teacher,
)


class Trained(TeacherStudent):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)


def fit(tmp_path, model, data, steps=20, **settings):
    run = trainer(tmp_path, max_steps=steps, max_epochs=-1, **settings)
    run.fit(model, datamodule=data)
    return run


@pytest.mark.oracle
def test_steps_are_those_of_gradient_descent(tmp_path):
    model = Trained(dim=4)
    weight, teacher = model.weight.detach().clone(), model.teacher.clone()
    fit(tmp_path, model, TeacherStudentData(dim=4, batch_size=1))
    for _ in range(20):
        weight.requires_grad_()
        (gradient,) = torch.autograd.grad(abs_population_loss(weight, teacher), weight)
        weight = weight.detach() - 0.05 * gradient
    torch.testing.assert_close(model.weight.detach(), weight, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("activation", ["abs", "relu"])
def test_samples_lead_to_the_teacher_too(tmp_path, activation):
    model = Trained(dim=4, loss="sampled", activation=activation)
    before = model.population_loss().item()
    data = TeacherStudentData(dim=4, batch_size=256, activation=activation)
    run = fit(tmp_path, model, data, steps=200)
    assert run.callback_metrics["train/population_loss"] < before / 10


def test_the_output_is_the_sum_over_neurons():
    model, x = TeacherStudent(dim=4, num_students=5), torch.randn(3, 4)
    expected = sum(w.norm() * (x @ w).abs() for w in model.weight)
    torch.testing.assert_close(model(x), expected)


def test_model_and_data_have_one_teacher():
    for settings in ({}, {"dim": 5, "num_teachers": 2, "separation": 0.8, "seed": 3}):
        assert torch.equal(
            TeacherStudent(**settings).teacher, TeacherStudentData(**settings).teacher
        )
    expected = make_teacher(10, 3, generator=torch.Generator().manual_seed(0)).float()
    assert torch.equal(TeacherStudent().teacher, expected)


def test_data_of_another_teacher_are_refused(tmp_path):
    with pytest.raises(ValueError, match="`seed` to be 1 as in the data module, got 0"):
        fit(tmp_path, Trained(loss="sampled"), TeacherStudentData(seed=1))


def test_noise_without_samples_is_told_to_have_no_effect(tmp_path):
    with pytest.warns(NoEffectWarning, match="`noise_std` has no effect with `loss='population'`"):
        fit(tmp_path, Trained(), TeacherStudentData(noise_std=0.1), steps=1)


def test_fewer_students_than_teachers_are_refused():
    with pytest.raises(ValueError, match="`num_students` to be at least 3, got 2"):
        TeacherStudent(num_students=2)
