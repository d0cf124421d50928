# lightning-sgd fit --config examples/grownet.yaml --test_after_fit true
# lightning-sgd report runs/grownet

seed_everything: 0                  # the model and data module have their own seeds

model:
  class_path: lightning_sgd.GrowNet # the loss and the input and output sizes are inferred from the table
  init_args:
    num_learners: 12
    num_learner_epochs: 2           # a small table needs more than one pass
    num_corrective_epochs: 2
    patience: 4
data:
  class_path: lightning_sgd.TableDataModule
  init_args:
    path: sklearn:digits            # or a file: --data.path table.csv --data.target price
    batch_size: 64

trainer:
  max_epochs: -1                    # GrowNet decides when to stop
  accelerator: cpu                  # the model is too small to need a GPU
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: grownet, version: ""}  # runs/grownet/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/loss           # test the best checkpoint; remove it for `val_fraction: 0`
        filename: best
    - class_path: lightning.pytorch.callbacks.RichProgressBar
