# What the default rule of ByzantineStrategy costs on four healthy ranks, where their gradients differ most.
# The models and learning rates are those of other_models.yaml and skewed_data.yaml.
config: ../../lightning_sgd/study/workloads/mlp.yaml
validation_metric: val/loss
test_metric: test/loss
overrides:
  optimizer.fused: true
  trainer.devices: 4
  trainer.strategy: ddp_fork
  trainer.max_steps: 1000
  trainer.val_check_interval: 1000
  lr_scheduler.num_steps: 1000
methods:
  MLP, own classes; DDP:
    overrides:
      model: benchmarks.studies.other_models.MLP
      data.batch_size: 32
      data.partition_skew: 1.0
      optimizer.lr: 0.008
  MLP, own classes; default:
    like: MLP, own classes; DDP
    control: MLP, own classes; DDP
    overrides: &default {trainer.strategy: byzantine_fork}
  Factorization; DDP:
    overrides:
      model: benchmarks.studies.other_models.Factorization
      data: benchmarks.studies.other_models.Ratings
      optimizer.weight_decay: 0.1
      optimizer.lr: 0.04
  Factorization; default: {like: Factorization; DDP, control: Factorization; DDP, overrides: *default}
  LSTM; DDP:
    overrides:
      model: benchmarks.studies.other_models.LSTM
      data: {class_path: lightning_sgd.study.data.TextDataModule, init_args: {batch_size: 8, length: 24}}
      trainer.gradient_clip_val: 1.0
      trainer.max_steps: 500
      trainer.val_check_interval: 500
      lr_scheduler.num_steps: 500
      optimizer.lr: 0.04
  LSTM; default: {like: LSTM; DDP, control: LSTM; DDP, overrides: *default}
