# lightning-sgd fit --config examples/biased_sgd.yaml --test_after_fit true
# lightning-sgd report runs/biased_sgd

seed_everything: 0                  # seeds the weights; the data module has its own seed

optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 1.0                         # set by the scheduler; only ratios between parameter groups matter
    weight_decay: 0.1

# Learning rate schedule that minimizes the error bound for 8-bit gradients.
lr_scheduler:
  class_path: lightning_sgd.BiasedSGDLR
  init_args:
    problem:
      m: 0.1                        # the weight decay
      L: 12.2                       # cross-entropy of a linear layer: (|image|^2 + 1)/2 + decay, and |image|^2 <= 23.1
      assumption: strongly_convex   # a convex loss with weight decay
      G2: 0.56                      # mean squared norm of a mini-batch gradient at the optimum
    U0: 15.0                        # squared distance of the initial weights from the optimum
    delta: 0.015                    # relative gradient error from the monitor below, rounded up

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    hidden_sizes: []                # softmax regression, a strongly convex problem
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16

trainer:
  max_epochs: 20
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: biased_sgd, version: ""}  # runs/biased_sgd/metrics.csv
  callbacks:
    # Measure the error of 8-bit quantization without changing the training gradients.
    - class_path: lightning_sgd.GradientErrorMonitor
      init_args:
        compressor: int8
        every_n_steps: 10
        max_overhead: null          # makes this short run repeatable; remove it to keep the default time budget
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
