# lightning-sgd fit --config examples/hogwild.yaml --test_after_fit true
# lightning-sgd report runs/hogwild

seed_everything: 0                  # seeds the weights; the data module has its own seed

optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 1.0                         # set by the scheduler; only ratios between parameter groups matter
    weight_decay: 0.03

# The learning rate starts at 1/(2L) and is halved after 4L/mu = 1613 steps.
lr_scheduler:
  class_path: lightning_sgd.DiminishingLR
  init_args:
    mu: 0.03                        # the weight decay
    L: 12.1                         # cross-entropy of a linear layer: (|image|^2 + 1)/2 + decay, and |image|^2 <= 23.1

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    hidden_sizes: []                # softmax regression, a strongly convex problem
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16

trainer:
  max_epochs: 40
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: hogwild, version: ""}  # runs/hogwild/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
