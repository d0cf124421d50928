# lightning-sgd fit --config examples/grownet.yaml --test_after_fit true
# lightning-sgd report runs/grownet

seed_everything: 0                  # model and data have seeds of their own

model:
  class_path: lightning_sgd.GrowNet # the table decides on the loss and on the numbers of inputs and outputs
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
  max_epochs: -1                    # the model stops by itself
  accelerator: cpu                  # a GPU would wait for such small networks
  log_every_n_steps: 10
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args: {save_dir: runs, name: grownet, version: ""}  # runs/grownet/metrics.csv
  callbacks:
    - class_path: lightning.pytorch.callbacks.ModelCheckpoint
      init_args:
        monitor: val/loss           # the test takes the best epoch; remove it for `val_fraction: 0`
        filename: best
        enable_version_counter: false  # the next run replaces best.ckpt
    - class_path: lightning.pytorch.callbacks.RichProgressBar
