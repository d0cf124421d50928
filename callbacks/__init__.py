"""Lightning callbacks, one per file or folder; the arithmetic is in ``functional``."""

from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks.adversarial_training.adversarial_training import AdversarialTraining
from lightning_sgd.callbacks.batch_size_doubling.batch_size_doubling import BatchSizeDoubling
from lightning_sgd.callbacks.byzantine_monitor import ByzantineMonitor
from lightning_sgd.callbacks.communication_monitor.communication_monitor import CommunicationMonitor
from lightning_sgd.callbacks.critical_batch_size_monitor import CriticalBatchSizeMonitor
from lightning_sgd.callbacks.curvature_monitor import CurvatureMonitor
from lightning_sgd.callbacks.gaussianity_monitor import GaussianityMonitor
from lightning_sgd.callbacks.gradient_error_monitor import GradientErrorMonitor
from lightning_sgd.callbacks.hard_sample_monitor import HardSampleMonitor
from lightning_sgd.callbacks.input_span_monitor import InputSpanMonitor
from lightning_sgd.callbacks.priority_sampling.priority_sampling import PrioritySampling
from lightning_sgd.callbacks.random_states import RandomStates
from lightning_sgd.callbacks.rank_monitor.rank_monitor import RankMonitor
from lightning_sgd.callbacks.skip_bad_steps.skip_bad_steps import SkipBadSteps
from lightning_sgd.callbacks.tail_averaging.checkpoints import average_of
from lightning_sgd.callbacks.tail_averaging.tail_averaging import TailAveraging
from lightning_sgd.callbacks.tail_index_monitor import TailIndexMonitor
from lightning_sgd.callbacks.tangent_kernel_monitor.tangent_kernel_monitor import (
    TangentKernelMonitor,
)
from lightning_sgd.callbacks.teacher_alignment_monitor import TeacherAlignmentMonitor
from lightning_sgd.callbacks.titration_monitor import TitrationMonitor
from lightning_sgd.callbacks.trajectory_regularization import TrajectoryRegularization
from lightning_sgd.callbacks.weight_rescaling.weight_rescaling import WeightRescaling

__all__ = [
    "AdversarialTraining",
    "BatchSizeDoubling",
    "ByzantineMonitor",
    "CommunicationMonitor",
    "CriticalBatchSizeMonitor",
    "CurvatureMonitor",
    "GaussianityMonitor",
    "GradientErrorMonitor",
    "HardSampleMonitor",
    "InputSpanMonitor",
    "Monitor",
    "PrioritySampling",
    "RandomStates",
    "RankMonitor",
    "SkipBadSteps",
    "TailAveraging",
    "TailIndexMonitor",
    "TangentKernelMonitor",
    "TeacherAlignmentMonitor",
    "TitrationMonitor",
    "TrajectoryRegularization",
    "WeightRescaling",
    "average_of",
]
