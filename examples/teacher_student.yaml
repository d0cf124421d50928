# lightning-sgd fit --config examples/teacher_student.yaml
# lightning-sgd report runs/teacher_student

seed_everything: 0                  # the model and data module have their own seeds

model:
  class_path: lightning_sgd.TeacherStudent
  init_args:
    num_students: 12                # for the three neurons of the teacher
    loss: population                # exact, without noise; `sampled` learns from the batches
data:
  class_path: lightning_sgd.TeacherStudentData
  init_args:
    batch_size: 64                  # the exact loss needs no samples
optimizer:
  class_path: torch.optim.SGD       # swap in another optimizer to compare
  init_args:
    lr: 0.05

trainer:
  max_epochs: 30
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: teacher_student, version: ""}  # runs/teacher_student/metrics.csv
  callbacks:
    # Enable the monitor; all arguments are optional.
    - class_path: lightning_sgd.TeacherAlignmentMonitor
      init_args:
        every_n_steps: 50
        max_overhead: 0.1           # raised because a step takes under a millisecond here
    - class_path: lightning.pytorch.callbacks.RichProgressBar
