# Does the rank of converged weights depend on batch size, learning rate and weight decay? Nothing is tuned.
config: ../workloads/mlp.yaml
overrides:
  model: lightning_sgd.study.models._NormalizedMLP
  data.num_val: 58976  # leaves 1,024 images to train on
  data.batch_size: 16
  optimizer: {class_path: SGD, init_args: {lr: 0.5, weight_decay: 0.006}}
  trainer.max_steps: 12800
  trainer.val_check_interval: 3200
  trainer.limit_val_batches: 4
  lr_scheduler.num_steps: 12800
  trainer.callbacks:
    - {class_path: RankMonitor, init_args: {every_n_steps: 3200, max_overhead: null}}
    - lightning_sgd.study._probes._TrainingFit
columns: {train accuracy: train/accuracy, effective rank: rank/effective_rank, stable rank: rank/stable_rank}
methods:
  Batch size 16:
  Batch size 64, same epochs:
    control: Batch size 16
    overrides: {data.batch_size: 64, trainer.max_steps: 3200, lr_scheduler.num_steps: 3200}
  Batch size 64, same steps:
    control: Batch size 16
    overrides: {data.batch_size: 64}
  Quarter of the learning rate: {control: Batch size 16, overrides: {optimizer.lr: 0.125}}
  No weight decay: {control: Batch size 16, overrides: {optimizer.weight_decay: 0.0}}
