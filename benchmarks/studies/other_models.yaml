# The loss of each headline strategy on four ranks, for models other than transformers.
# Every row has the learning rate that is best for DDP. SGD needs no compensation, so it has no compensated gossip.
config: ../../lightning_sgd/study/workloads/mlp.yaml
validation_metric: val/loss
test_metric: test/loss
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
      optimizer.lr: 0.1
  CNN; uncompressed:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &uncompressed
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: {period: 4, lr_compensation: true, start_method: fork}
  CNN; int2:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &int2
      trainer.strategy: local_sgd_int2_fork
  CNN; int1:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &int1
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: {period: 4, compression: int1, lr_compensation: true, start_method: fork}
  CNN; gossip:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &gossip
      trainer.strategy: gossip_pga_fork
  CNN; overlap:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &overlap
      trainer.strategy: overlap_local_sgd_fork
  CNN; overlap, int2:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &overlap_int2
      trainer.strategy: overlap_local_sgd_int2_fork
  CNN; Byzantine:
    like: CNN; DDP
    control: CNN; DDP
    overrides: &byzantine
      trainer.strategy:
        class_path: ByzantineStrategy
        init_args: {num_byzantine: 1, start_method: fork}

  LSTM; DDP:
    overrides:
      model: benchmarks.studies.other_models.LSTM
      data: {class_path: lightning_sgd.study.data.TextDataModule, init_args: {batch_size: 8, length: 24}}
      trainer.gradient_clip_val: 1.0
      trainer.max_steps: 500
      trainer.val_check_interval: 500
      lr_scheduler.num_steps: 500
      optimizer.lr: 0.04
  LSTM; uncompressed: {like: LSTM; DDP, control: LSTM; DDP, overrides: *uncompressed}
  LSTM; int2: {like: LSTM; DDP, control: LSTM; DDP, overrides: *int2}
  LSTM; int1: {like: LSTM; DDP, control: LSTM; DDP, overrides: *int1}
  LSTM; gossip: {like: LSTM; DDP, control: LSTM; DDP, overrides: *gossip}
  LSTM; gossip, compensated:
    like: LSTM; DDP
    control: LSTM; DDP
    overrides: &gossip_compensated
      trainer.strategy: gossip_pga_compensated_fork
  LSTM; overlap: {like: LSTM; DDP, control: LSTM; DDP, overrides: *overlap}
  LSTM; overlap, int2: {like: LSTM; DDP, control: LSTM; DDP, overrides: *overlap_int2}
  LSTM; Byzantine: {like: LSTM; DDP, control: LSTM; DDP, overrides: *byzantine}

  MLP; DDP:
    overrides:
      model: benchmarks.studies.other_models.MLP
      data.batch_size: 32
      trainer.max_steps: 1000
      trainer.val_check_interval: 1000
      lr_scheduler.num_steps: 1000
      optimizer.lr: 0.016
  MLP; uncompressed: {like: MLP; DDP, control: MLP; DDP, overrides: *uncompressed}
  MLP; int2: {like: MLP; DDP, control: MLP; DDP, overrides: *int2}
  MLP; int1: {like: MLP; DDP, control: MLP; DDP, overrides: *int1}
  MLP; int2, uncompensated:
    like: MLP; DDP
    control: MLP; DDP
    overrides: &uncompensated
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: {period: 4, compression: int2, start_method: fork}
  MLP; gossip: {like: MLP; DDP, control: MLP; DDP, overrides: *gossip}
  MLP; gossip, compensated: {like: MLP; DDP, control: MLP; DDP, overrides: *gossip_compensated}
  MLP; overlap: {like: MLP; DDP, control: MLP; DDP, overrides: *overlap}
  MLP; overlap, int2: {like: MLP; DDP, control: MLP; DDP, overrides: *overlap_int2}
  MLP; Byzantine: {like: MLP; DDP, control: MLP; DDP, overrides: *byzantine}

  Factorization; DDP:
    overrides:
      model: benchmarks.studies.other_models.Factorization
      data: benchmarks.studies.other_models.Ratings
      optimizer.weight_decay: 0.1
      trainer.max_steps: 1000
      trainer.val_check_interval: 1000
      lr_scheduler.num_steps: 1000
      optimizer.lr: 0.04
  Factorization; uncompressed: {like: Factorization; DDP, control: Factorization; DDP, overrides: *uncompressed}
  Factorization; int2: {like: Factorization; DDP, control: Factorization; DDP, overrides: *int2}
  Factorization; int1: {like: Factorization; DDP, control: Factorization; DDP, overrides: *int1}
  Factorization; int2, uncompensated: {like: Factorization; DDP, control: Factorization; DDP, overrides: *uncompensated}
  Factorization; gossip: {like: Factorization; DDP, control: Factorization; DDP, overrides: *gossip}
  Factorization; gossip, compensated: {like: Factorization; DDP, control: Factorization; DDP, overrides: *gossip_compensated}
  Factorization; overlap: {like: Factorization; DDP, control: Factorization; DDP, overrides: *overlap}
  Factorization; overlap, int2: {like: Factorization; DDP, control: Factorization; DDP, overrides: *overlap_int2}
  Factorization; Byzantine: {like: Factorization; DDP, control: Factorization; DDP, overrides: *byzantine}

  Regression; DDP:
    overrides:
      model: benchmarks.studies.other_models.Regression
      data: benchmarks.studies.other_models.LinearTargets
      optimizer: {class_path: SGD, init_args: {momentum: 0.9}}
      lr_scheduler: null
      trainer.max_steps: 300
      trainer.val_check_interval: 300
    tune: {optimizer.lr: [0.00625, 0.025, 0.1, 0.4]}
  Regression; uncompressed: {like: Regression; DDP, control: Regression; DDP, overrides: *uncompressed}
  Regression; int2: {like: Regression; DDP, control: Regression; DDP, overrides: *int2}
  Regression; int1: {like: Regression; DDP, control: Regression; DDP, overrides: *int1}
  Regression; gossip: {like: Regression; DDP, control: Regression; DDP, overrides: *gossip}
  Regression; overlap: {like: Regression; DDP, control: Regression; DDP, overrides: *overlap}
  Regression; overlap, int2: {like: Regression; DDP, control: Regression; DDP, overrides: *overlap_int2}
  Regression; Byzantine: {like: Regression; DDP, control: Regression; DDP, overrides: *byzantine}
