# The loss of each strategy at its defaults, on five models other than transformers, with IID data.
# Every row has the learning rate that is best for DDP, and four ranks unless its name says otherwise.
config: ../../lightning_sgd/study/workloads/mlp.yaml
validation_metric: val/loss
test_metric: test/loss
num_seeds: 2
overrides:
  optimizer.fused: true
  trainer.devices: 4
  trainer.strategy: ddp_fork
methods:
  CNN; DDP:
    overrides:
      model: benchmarks.studies.other_models.CNN
      data.batch_size: 16
      optimizer: {class_path: SGD, init_args: {momentum: 0.9, weight_decay: 0.0005, fused: true}}
      trainer.max_steps: 600
      trainer.val_check_interval: 600
      lr_scheduler.num_steps: 600
    tune: {optimizer.lr: [0.0125, 0.025, 0.05, 0.1, 0.2]}
  CNN; local_sgd:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &local_sgd {trainer.strategy: local_sgd_fork}
  CNN; local_sgd_int2:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &local_sgd_int2 {trainer.strategy: local_sgd_int2_fork}
  CNN; gossip_pga:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &gossip_pga {trainer.strategy: gossip_pga_fork}
  CNN; overlap_local_sgd:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &overlap_local_sgd {trainer.strategy: overlap_local_sgd_fork}
  CNN; overlap_local_sgd_int2:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &overlap_local_sgd_int2 {trainer.strategy: overlap_local_sgd_int2_fork}
  CNN; byzantine:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &byzantine {trainer.strategy: byzantine_fork}
  CNN; int1:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &int1
      trainer.strategy: {class_path: LocalSGDStrategy, init_args: {compression: int1, start_method: fork}}
  CNN; anchor:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &anchor
      trainer.strategy: {class_path: OverlapLocalSGDStrategy, init_args: {outer_optimizer: average, start_method: fork}}
  CNN; filter:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &filter
      trainer.strategy: {class_path: ByzantineStrategy, init_args: {aggregator: filter, start_method: fork}}

  LSTM; DDP:
    overrides:
      model: benchmarks.studies.other_models.LSTM
      data: {class_path: lightning_sgd.study.data.TextDataModule, init_args: {batch_size: 8, length: 24}}
      trainer.gradient_clip_val: 1.0
      trainer.max_steps: 500
      trainer.val_check_interval: 500
      lr_scheduler.num_steps: 500
    tune: {optimizer.lr: [0.02, 0.04, 0.08, 0.16]}
  LSTM; local_sgd: {like: LSTM; DDP, control: LSTM; DDP, overrides: *local_sgd}
  LSTM; local_sgd_int2: {like: LSTM; DDP, control: LSTM; DDP, overrides: *local_sgd_int2}
  LSTM; gossip_pga: {like: LSTM; DDP, control: LSTM; DDP, overrides: *gossip_pga}
  LSTM; overlap_local_sgd: {like: LSTM; DDP, control: LSTM; DDP, overrides: *overlap_local_sgd}
  LSTM; overlap_local_sgd_int2: {like: LSTM; DDP, control: LSTM; DDP, overrides: *overlap_local_sgd_int2}
  LSTM; byzantine: {like: LSTM; DDP, control: LSTM; DDP, overrides: *byzantine}
  LSTM; int1: {like: LSTM; DDP, control: LSTM; DDP, overrides: *int1}
  LSTM; anchor: {like: LSTM; DDP, control: LSTM; DDP, overrides: *anchor}
  LSTM; filter: {like: LSTM; DDP, control: LSTM; DDP, overrides: *filter}

  MLP; DDP:
    overrides:
      model: benchmarks.studies.other_models.MLP
      data.batch_size: 32
      trainer.max_steps: 1000
      trainer.val_check_interval: 1000
      lr_scheduler.num_steps: 1000
    tune: {optimizer.lr: [0.004, 0.008, 0.016, 0.032]}
  MLP; local_sgd: {like: MLP; DDP, control: MLP; DDP, overrides: *local_sgd}
  MLP; local_sgd_int2: {like: MLP; DDP, control: MLP; DDP, overrides: *local_sgd_int2}
  MLP; gossip_pga: {like: MLP; DDP, control: MLP; DDP, overrides: *gossip_pga}
  MLP; overlap_local_sgd: {like: MLP; DDP, control: MLP; DDP, overrides: *overlap_local_sgd}
  MLP; overlap_local_sgd_int2: {like: MLP; DDP, control: MLP; DDP, overrides: *overlap_local_sgd_int2}
  MLP; byzantine: {like: MLP; DDP, control: MLP; DDP, overrides: *byzantine}
  MLP; int1: {like: MLP; DDP, control: MLP; DDP, overrides: *int1}
  MLP; anchor: {like: MLP; DDP, control: MLP; DDP, overrides: *anchor}
  MLP; filter: {like: MLP; DDP, control: MLP; DDP, overrides: *filter}

  Factorization; DDP:
    overrides:
      model: benchmarks.studies.other_models.Factorization
      data: benchmarks.studies.other_models.Ratings
      optimizer.weight_decay: 0.1
      trainer.max_steps: 1000
      trainer.val_check_interval: 1000
      lr_scheduler.num_steps: 1000
    tune: {optimizer.lr: [0.02, 0.04, 0.08]}
  Factorization; local_sgd: {like: Factorization; DDP, control: Factorization; DDP, overrides: *local_sgd}
  Factorization; local_sgd_int2: {like: Factorization; DDP, control: Factorization; DDP, overrides: *local_sgd_int2}
  Factorization; gossip_pga: {like: Factorization; DDP, control: Factorization; DDP, overrides: *gossip_pga}
  Factorization; overlap_local_sgd: {like: Factorization; DDP, control: Factorization; DDP, overrides: *overlap_local_sgd}
  Factorization; overlap_local_sgd_int2: {like: Factorization; DDP, control: Factorization; DDP, overrides: *overlap_local_sgd_int2}
  Factorization; byzantine: {like: Factorization; DDP, control: Factorization; DDP, overrides: *byzantine}
  Factorization; int1: {like: Factorization; DDP, control: Factorization; DDP, overrides: *int1}
  Factorization; anchor: {like: Factorization; DDP, control: Factorization; DDP, overrides: *anchor}
  Factorization; filter: {like: Factorization; DDP, control: Factorization; DDP, overrides: *filter}

  Regression; DDP:
    overrides:
      model: benchmarks.studies.other_models.Regression
      data: benchmarks.studies.other_models.LinearTargets
      optimizer: {class_path: SGD, init_args: {momentum: 0.9}}
      lr_scheduler: null
      trainer.max_steps: 300
      trainer.val_check_interval: 300
    tune: {optimizer.lr: [0.00625, 0.025, 0.1, 0.4]}
  Regression; local_sgd: {like: Regression; DDP, control: Regression; DDP, overrides: *local_sgd}
  Regression; local_sgd_int2: {like: Regression; DDP, control: Regression; DDP, overrides: *local_sgd_int2}
  Regression; gossip_pga: {like: Regression; DDP, control: Regression; DDP, overrides: *gossip_pga}
  Regression; overlap_local_sgd: {like: Regression; DDP, control: Regression; DDP, overrides: *overlap_local_sgd}
  Regression; overlap_local_sgd_int2: {like: Regression; DDP, control: Regression; DDP, overrides: *overlap_local_sgd_int2}
  Regression; byzantine: {like: Regression; DDP, control: Regression; DDP, overrides: *byzantine}
  Regression; int1: {like: Regression; DDP, control: Regression; DDP, overrides: *int1}
  Regression; anchor: {like: Regression; DDP, control: Regression; DDP, overrides: *anchor}
  Regression; filter: {like: Regression; DDP, control: Regression; DDP, overrides: *filter}

  # The global batch stays the same, and so does the run of DDP.
  MLP, 8 ranks; local_sgd:
    like: MLP; local_sgd
    control: MLP; DDP
    overrides: &eight_mlp {trainer.devices: 8, data.batch_size: 16}
  MLP, 8 ranks; local_sgd_int2:
    {like: MLP; local_sgd_int2, control: MLP; DDP, overrides: *eight_mlp}
  Factorization, 8 ranks; local_sgd:
    like: Factorization; local_sgd
    control: Factorization; DDP
    overrides: &eight_factorization {trainer.devices: 8, data.batch_size: 32}
  Factorization, 8 ranks; local_sgd_int2:
    {like: Factorization; local_sgd_int2, control: Factorization; DDP, overrides: *eight_factorization}

  # Where a gap exceeds 2%: what the compensation contributes, and whether 0.7 or 1.4 times the learning rate helps.
  MLP; uncompensated:
    like: MLP; DDP
    control: MLP; DDP
    overrides: &uncompensated
      trainer.strategy: {class_path: LocalSGDStrategy, init_args: {lr_compensation: false, start_method: fork}}
  Factorization; uncompensated: {like: Factorization; DDP, control: Factorization; DDP, overrides: *uncompensated}
  MLP; overlap_local_sgd, lower rate:
    {like: MLP; overlap_local_sgd, control: MLP; DDP, overrides: {optimizer.lr: 0.0056}}
  Factorization; overlap_local_sgd, lower rate:
    {like: Factorization; overlap_local_sgd, control: Factorization; DDP, overrides: {optimizer.lr: 0.028}}
  Factorization, 8 ranks; local_sgd, lower rate:
    {like: "Factorization, 8 ranks; local_sgd", control: Factorization; DDP, overrides: {optimizer.lr: 0.028}}
  Factorization, 8 ranks; local_sgd, higher rate:
    {like: "Factorization, 8 ranks; local_sgd", control: Factorization; DDP, overrides: {optimizer.lr: 0.056}}
  # The name local_sgd_int2 has period 4 on any number of ranks. This has the default period, which is 2 here.
  MLP, 8 ranks; int2:
    like: MLP, 8 ranks; local_sgd
    control: MLP; DDP
    overrides:
      trainer.strategy: {class_path: LocalSGDStrategy, init_args: {compression: int2, start_method: fork}}
