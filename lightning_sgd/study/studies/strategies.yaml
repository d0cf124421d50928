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
  DiLoCo with less momentum:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args:
          period: 32
          outer_optimizer: {class_path: torch.optim.SGD, init_args: {lr: 1.0, nesterov: true}}
          start_method: fork
      optimizer.lr: 0.01
    tune: {trainer.strategy.outer_optimizer.momentum: [0.5, 0.7, 0.9]}
  Local SGD with drift correction:
    {like: Local SGD, overrides: &corrected {trainer.strategy.drift_correction: true}, control: DDP}
  Gossip-PGA with drift correction: {like: Gossip-PGA, overrides: *corrected, control: DDP}

  DDP, skewed: {like: DDP, overrides: &skewed {data.partition_skew: 0.8}, tune: *lower}
  Local SGD, skewed: &retuned {like: Local SGD, overrides: *skewed, tune: *lower, control: "DDP, skewed"}
  Local SGD every 32 steps, skewed: {<<: *retuned, like: Local SGD every 32 steps}
  DiLoCo, skewed: {<<: *retuned, like: DiLoCo}
  Overlap-Local-SGD, skewed: {<<: *retuned, like: Overlap-Local-SGD, tune: *rates}
  Gossip-PGA, skewed: {<<: *retuned, like: Gossip-PGA, tune: *rates}
  Stochastic-Sign, skewed: {<<: *retuned, like: Stochastic-Sign, tune: {optimizer.lr: [0.0003, 0.001, 0.003]}}
  Stochastic-Sign with feedback, skewed:
    {<<: *retuned, like: Stochastic-Sign with feedback, tune: &lowest {optimizer.lr: [0.001, 0.003, 0.01]}}
  One-shot averaging, skewed: {<<: *retuned, like: One-shot averaging, tune: *lowest}
  Local SGD with drift correction, skewed: {<<: *retuned, like: Local SGD with drift correction}
  Gossip-PGA with drift correction, skewed: {<<: *retuned, like: Gossip-PGA with drift correction, tune: *rates}
