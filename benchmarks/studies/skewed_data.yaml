# Local SGD with int2 on four ranks, each of which has 80% of its data assigned by label.
# The models are those of other_models.yaml. Unless stated, a row has the learning rate that is best for DDP.
config: ../../lightning_sgd/study/workloads/mlp.yaml
validation_metric: val/loss
test_metric: test/loss
columns: {test accuracy: test/accuracy}
overrides:
  data.partition_skew: 0.8
  optimizer.fused: true
  trainer.devices: 4
  trainer.strategy: ddp_fork
methods:
  MLP; DDP:
    overrides:
      model: benchmarks.studies.other_models.MLP
      data.batch_size: 32
      trainer.max_steps: 1000
      trainer.val_check_interval: 1000
      lr_scheduler.num_steps: 1000
    tune: {optimizer.lr: [0.004, 0.008, 0.016, 0.032]}
  MLP; int2, compensated:
    like: MLP; DDP
    control: MLP; DDP
    overrides: &compensated
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: {period: 4, compression: int2, lr_compensation: true, start_method: fork}
  MLP; int2:
    like: MLP; int2, compensated
    control: MLP; DDP
    overrides: {trainer.strategy.lr_compensation: false}
  MLP; int2, compensated, drift correction:
    like: MLP; int2, compensated
    control: MLP; DDP
    overrides: &corrected {trainer.strategy.drift_correction: true}
  MLP; int2, drift correction: {like: MLP; int2, control: MLP; DDP, overrides: *corrected}

  # Twice the best learning rate, which is that of other_models.yaml.
  MLP at 0.016; DDP: {like: MLP; DDP, overrides: &doubled {optimizer.lr: 0.016}}
  MLP at 0.016; int2, compensated: &high
    like: MLP; int2, compensated
    control: MLP at 0.016; DDP
    overrides: *doubled
  MLP at 0.016; int2: {<<: *high, like: MLP; int2}
  MLP at 0.016; int2, compensated, drift correction: {<<: *high, like: "MLP; int2, compensated, drift correction"}
  MLP at 0.016; int2, drift correction: {<<: *high, like: "MLP; int2, drift correction"}

  # The compensation has no effect under SGD.
  CNN; DDP:
    overrides:
      model: benchmarks.studies.other_models.CNN
      data.batch_size: 16
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, weight_decay: 0.0005, fused: true}}
      trainer.max_steps: 600
      trainer.val_check_interval: 600
      lr_scheduler.num_steps: 600
    tune: {optimizer.lr: [0.025, 0.05, 0.1, 0.2]}
  # DDP keeps the batch normalization statistics of rank 0, and so of its classes. This has DDP's steps, and averages them.
  CNN; period 1:
    like: CNN; DDP
    control: CNN; DDP
    overrides:
      trainer.strategy: {class_path: LocalSGDStrategy, init_args: {period: 1, start_method: fork}}
  CNN; int2: {like: CNN; DDP, control: CNN; period 1, overrides: *compensated}
  CNN; int2, drift correction: {like: CNN; int2, control: CNN; period 1, overrides: *corrected}
