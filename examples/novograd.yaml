# lightning-sgd fit --config examples/novograd.yaml --test_after_fit true
# lightning-sgd report runs/novograd

seed_everything: 0                  # seeds the weights; the data module has its own seed

# Use NovoGrad; weight_decay is optional.
optimizer:
  class_path: lightning_sgd.NovoGrad
  init_args:
    lr: 0.03                        # layers move by up to 20 * lr per step: not comparable to Adam's lr
    weight_decay: 0.001
# Learning rate decay is part of the authors' recipe: (1 - progress)^2, updated every epoch.
lr_scheduler:
  class_path: torch.optim.lr_scheduler.PolynomialLR
  init_args:
    total_iters: 10                 # epochs
    power: 2.0

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: cnn
    batch_norm: true
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 16

trainer:
  max_epochs: 10
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: novograd, version: ""}  # runs/novograd/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
