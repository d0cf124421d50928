# A smoke test: no plug-in may wreck a short run at its defaults and a constant learning rate.
config: ../workloads/mlp.yaml
overrides:
  lr_scheduler: null
  trainer.max_steps: 500
  trainer.val_check_interval: 500
num_seeds: 1
threshold: 70
methods:
  AdamW:
  MaSS: {overrides: {optimizer: MaSS}}
  NovoGrad: {overrides: {optimizer: NovoGrad}}
  MLBFGS: {overrides: {optimizer: MLBFGS}}
  TRSGD: {overrides: {optimizer: TRSGD}}
  TRAdam: {overrides: {optimizer: TRAdam}}
  SignProx: {overrides: {optimizer: SignProx}}
  TrajectoryRegularization: {overrides: {trainer.callbacks+: TrajectoryRegularization}}
  TailAveraging: {overrides: {trainer.callbacks+: TailAveraging}}
  PrioritySampling:  # on few samples, so that the warm-up epoch ends early
    overrides: {trainer.callbacks+: PrioritySampling, data.num_val: 40000, trainer.limit_val_batches: 4}
  WeightRescaling:
    overrides:
      model: lightning_sgd.study.models.CNN
      data.num_val: 50000
      trainer.limit_val_batches: 4
      trainer.max_steps: 250
      trainer.callbacks+: WeightRescaling
  DDP:
    overrides:
      model.hidden_sizes: [64]
      trainer.devices: 2
      trainer.max_steps: 250
      trainer.val_check_interval: 250
      trainer.strategy: ddp_fork
  LocalSGDStrategy:
    like: DDP
    overrides:
      trainer.strategy: {class_path: LocalSGDStrategy, init_args: {start_method: fork}}
  OverlapLocalSGDStrategy:
    like: DDP
    overrides:
      trainer.strategy: {class_path: OverlapLocalSGDStrategy, init_args: {start_method: fork}}
  GossipPGAStrategy:
    like: DDP
    overrides:
      trainer.strategy: {class_path: GossipPGAStrategy, init_args: {start_method: fork}}
  ShardedStepStrategy:
    like: DDP
    overrides:
      trainer.strategy: {class_path: ShardedStepStrategy, init_args: {start_method: fork}}
  ByzantineStrategy:
    like: DDP
    overrides:
      trainer.strategy: {class_path: ByzantineStrategy, init_args: {start_method: fork}}
  HogwildStrategy:
    like: DDP
    overrides:
      trainer.strategy: {class_path: HogwildStrategy, init_args: {start_method: fork}}
  StochasticSignStrategy:
    like: DDP
    overrides:
      trainer.strategy: {class_path: StochasticSignStrategy, init_args: {start_method: fork}}
      optimizer: {class_path: SGD, init_args: {lr: 0.001, momentum: 0.9}}  # signs need their own rate
