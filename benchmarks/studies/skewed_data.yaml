# The strategies without arguments, on four ranks that hold different classes.
# Every row has the learning rate that is best for DDP.
config: ../../lightning_sgd/study/workloads/mlp.yaml
validation_metric: val/loss
test_metric: test/loss
num_seeds: 2
columns: {test accuracy: test/accuracy, corrected from step: correction_start}
overrides:
  data.partition_skew: 0.8
  optimizer.fused: true
  trainer.devices: 4
  trainer.strategy: ddp_fork
methods:
  # The MLP of other_models.yaml, with 80% of each rank's data assigned by label.
  MLP; DDP:
    overrides:
      model: benchmarks.studies.other_models.MLP
      data.batch_size: 32
      trainer.max_steps: 1000
      trainer.val_check_interval: 1000
      lr_scheduler.num_steps: 1000
    tune: {optimizer.lr: [0.004, 0.008, 0.016, 0.032]}
  MLP; local_sgd:
    like: MLP; DDP
    control: MLP; DDP
    overrides: &local_sgd
      trainer.strategy: local_sgd_fork
      trainer.callbacks: &probe [benchmarks.studies.skewed_data.CorrectionStart]
  MLP; local_sgd_int2:
    like: MLP; DDP
    control: MLP; DDP
    overrides: &local_sgd_int2 {trainer.strategy: local_sgd_int2_fork, trainer.callbacks: *probe}
  MLP; gossip_pga:
    like: MLP; DDP
    control: MLP; DDP
    overrides: &gossip_pga {trainer.strategy: gossip_pga_fork, trainer.callbacks: *probe}
  MLP; overlap_local_sgd:
    like: MLP; DDP
    control: MLP; DDP
    overrides: &overlap_local_sgd {trainer.strategy: overlap_local_sgd_fork, trainer.callbacks: *probe}
  MLP; byzantine:
    like: MLP; DDP
    control: MLP; DDP
    overrides: &byzantine {trainer.strategy: byzantine_fork}
  MLP; uncorrected:
    like: MLP; DDP
    control: MLP; DDP
    overrides: &uncorrected
      trainer.strategy: {class_path: LocalSGDStrategy, init_args: {drift_correction: false, start_method: fork}}

  # All data are assigned by label.
  GRU; DDP:
    overrides:
      model: benchmarks.studies.skewed_data.GRU
      data.partition_skew: 1.0
      data.batch_size: 32
      trainer.max_steps: 500
      trainer.val_check_interval: 500
      lr_scheduler.num_steps: 500
    tune: {optimizer.lr: [0.01, 0.02, 0.04]}
  GRU; local_sgd: {like: GRU; DDP, control: GRU; DDP, overrides: *local_sgd}
  GRU; local_sgd_int2: {like: GRU; DDP, control: GRU; DDP, overrides: *local_sgd_int2}
  GRU; gossip_pga: {like: GRU; DDP, control: GRU; DDP, overrides: *gossip_pga}
  GRU; overlap_local_sgd: {like: GRU; DDP, control: GRU; DDP, overrides: *overlap_local_sgd}
  GRU; byzantine: {like: GRU; DDP, control: GRU; DDP, overrides: *byzantine}
  GRU; uncorrected: {like: GRU; DDP, control: GRU; DDP, overrides: *uncorrected}

  # Where a gap exceeds 5%: whether an earlier correction helps.
  GRU; local_sgd, from the start:
    like: GRU; DDP
    control: GRU; DDP
    overrides:
      trainer.strategy: {class_path: LocalSGDStrategy, init_args: {drift_correction: true, start_method: fork}}
  GRU; overlap_local_sgd, from the start:
    like: GRU; DDP
    control: GRU; DDP
    overrides:
      trainer.strategy: {class_path: OverlapLocalSGDStrategy, init_args: {drift_correction: true, start_method: fork}}
