# lightning-sgd fit --config examples/weight_rescaling.yaml --test_after_fit true
# lightning-sgd report runs/weight_rescaling

seed_everything: 0                  # seeds the weights; the data module has its own seed

optimizer:
  class_path: torch.optim.SGD
  init_args:
    lr: 0.05
    momentum: 0.9
    weight_decay: 5.0e-4            # applies to parameters that are not rescaled: the last layer and BatchNorm
lr_scheduler:
  class_path: torch.optim.lr_scheduler.CosineAnnealingLR
  init_args:
    T_max: 10

model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: cnn
    batch_norm: true                # only layers followed by a normalization layer are rescaled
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
    init_args: {save_dir: runs, name: weight_rescaling, version: ""}  # runs/weight_rescaling/metrics.csv
  callbacks:
    # Enable weight rescaling; by default each layer keeps its initial norm. The paper uses `target: unit`.
    - class_path: lightning_sgd.WeightRescaling
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/accuracy       # test the best checkpoint
        mode: max
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
