# Does the rank of the weights depend on batch size, learning rate and weight decay? Nothing is tuned.
config: ../workloads/mlp.yaml
overrides:
  model.hidden_sizes: [100, 100]
  data.batch_size: 16
  optimizer: {class_path: SGD, init_args: {lr: 0.1, weight_decay: 0.005}}
  lr_scheduler: null
  trainer.max_steps: 3440
  trainer.val_check_interval: 3440
  trainer.callbacks+: {class_path: RankMonitor, init_args: {every_n_steps: 3440}}
columns: {effective rank: rank/effective_rank}
methods:
  Batch size 16:
  Batch size 128, same samples:
    control: Batch size 16
    overrides: {data.batch_size: 128, trainer.max_steps: 430}
  Batch size 128, same steps:
    control: Batch size 16
    overrides: {data.batch_size: 128}
  Quarter of the learning rate: {control: Batch size 16, overrides: {optimizer.lr: 0.025}}
  No weight decay: {control: Batch size 16, overrides: {optimizer.weight_decay: 0.0}}
