# lightning-sgd fit --config examples/stochastic_sign.yaml --test_after_fit true
# lightning-sgd report runs/stochastic_sign

seed_everything: 0                  # seeds the weights; the data module has its own seed

optimizer:
  class_path: torch.optim.SGD       # receives the voted signs as its gradient
  init_args:
    lr: 0.01                        # so every weight moves by this much in each step
# Sign updates have a fixed magnitude, so decay the learning rate to zero.
lr_scheduler:
  class_path: torch.optim.lr_scheduler.PolynomialLR
  init_args:
    total_iters: 10                 # epochs
    power: 1.0

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: mlp
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16                  # per rank

trainer:
  max_epochs: 10
  accelerator: cpu                  # the model is too small to need a GPU
  devices: 3                        # an odd number of voters avoids ties
  strategy:
    class_path: lightning_sgd.StochasticSignStrategy
    init_args:
      compressor: sto               # or lightning_sgd.StoSign with init_args
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: stochastic_sign, version: ""}  # runs/stochastic_sign/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
