# Steps to a fixed accuracy, and bytes per step, with 32 samples per step on each of 1, 2 and 4 ranks.
# The learning rate is constant: a schedule would decide when the target is reached.
config: ../workloads/mlp.yaml
overrides:
  model.hidden_sizes: [64]
  data.num_val: 47200  # leaves 12,800 images to train on
  data.batch_size: 32
  optimizer: {class_path: SGD, init_args: {momentum: 0.9, nesterov: true}}
  lr_scheduler: null
  trainer.max_steps: 2400  # six epochs
  trainer.val_check_interval: 100
  trainer.limit_val_batches: 8
  trainer.callbacks+: lightning_sgd.study._probes._BytesWritten
target: 84
columns: {bytes written per step: bytes_written}
methods:
  Shuffling, 1 rank:
    tune: {optimizer.lr: [0.005, 0.01, 0.02, 0.04]}
  Priority, 1 rank:
    control: Shuffling, 1 rank
    overrides: {trainer.callbacks+: &priority {class_path: PrioritySampling, init_args: {beta: 0.5}}}
    tune: {optimizer.lr: [0.005, 0.01, 0.02, 0.04]}
  Shuffling, 2 ranks:
    overrides: &two
      trainer.strategy: ddp_fork
      trainer.devices: 2
      trainer.max_steps: 1200
      trainer.val_check_interval: 50
      trainer.limit_val_batches: 4
    tune: {optimizer.lr: [0.01, 0.02, 0.04, 0.08]}
  Priority, 2 ranks:
    control: Shuffling, 2 ranks
    overrides: {<<: *two, trainer.callbacks+: *priority}
    tune: {optimizer.lr: [0.01, 0.02, 0.04, 0.08]}
  Shuffling, 4 ranks:
    overrides: &four
      trainer.strategy: ddp_fork
      trainer.devices: 4
      trainer.max_steps: 600
      trainer.val_check_interval: 25
      trainer.limit_val_batches: 2
    tune: {optimizer.lr: [0.02, 0.04, 0.08, 0.16]}
  Priority, 4 ranks:
    control: Shuffling, 4 ranks
    overrides: {<<: *four, trainer.callbacks+: *priority}
    tune: {optimizer.lr: [0.02, 0.04, 0.08, 0.16]}
