# Accuracy against bytes on four ranks, with IID data and with 80 % of each rank's data assigned by label.
config: ../workloads/mlp.yaml
overrides:
  model.hidden_sizes: [128]
  data.batch_size: 64
  trainer.devices: 4
  trainer.max_steps: 384
  trainer.val_check_interval: 384
  lr_scheduler.num_steps: 384
methods:
  DDP:
    overrides: {trainer.strategy: ddp_fork}
    tune: &rates {optimizer.lr: [0.01, 0.03, 0.1]}
  Local SGD:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: {period: 8, start_method: fork}
    tune: *rates
  Local SGD every 32 steps:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: {period: 32, start_method: fork}
    tune: &lower {optimizer.lr: [0.003, 0.01, 0.03]}
  DiLoCo:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: {period: 32, outer_optimizer: nesterov, start_method: fork}
    tune: *lower
  Overlap-Local-SGD:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: OverlapLocalSGDStrategy
        init_args: {period: 2, lr_compensation: true, start_method: fork}
    tune: *rates
  Gossip-PGA:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: GossipPGAStrategy
        init_args: {start_method: fork}
    tune: *rates
  Stochastic-Sign:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: StochasticSignStrategy
        init_args: {start_method: fork}
      optimizer: {class_path: SGD, init_args: {momentum: 0.9}}
    tune: {optimizer.lr: [0.0003, 0.001, 0.003]}
  Stochastic-Sign with feedback:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: StochasticSignStrategy
        init_args: {error_feedback: true, feedback_rule: vote, start_method: fork}
      optimizer: SGD
    tune: {optimizer.lr: [0.003, 0.01, 0.03]}
  One-shot averaging:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: {period: 384, start_method: fork}
    tune: *lower

  DDP, skewed: {like: DDP, overrides: &skewed {data.partition_skew: 0.8}}
  Local SGD, skewed: {like: Local SGD, overrides: *skewed, control: "DDP, skewed"}
  Local SGD every 32 steps, skewed:
    {like: Local SGD every 32 steps, overrides: *skewed, control: "DDP, skewed"}
  DiLoCo, skewed: {like: DiLoCo, overrides: *skewed, control: "DDP, skewed"}
  Overlap-Local-SGD, skewed: {like: Overlap-Local-SGD, overrides: *skewed, control: "DDP, skewed"}
  Gossip-PGA, skewed: {like: Gossip-PGA, overrides: *skewed, control: "DDP, skewed"}
  Stochastic-Sign, skewed: {like: Stochastic-Sign, overrides: *skewed, control: "DDP, skewed"}
  Stochastic-Sign with feedback, skewed:
    {like: Stochastic-Sign with feedback, overrides: *skewed, control: "DDP, skewed"}
  One-shot averaging, skewed: {like: One-shot averaging, overrides: *skewed, control: "DDP, skewed"}
