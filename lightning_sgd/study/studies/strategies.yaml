# Accuracy against bytes on four ranks, with IID data and with 80 % of each rank's data assigned by label.
# The averaging methods are those of their papers, without this package's additions.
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
    tune: {optimizer.lr: [0.01, 0.03, 0.1]}
  Local SGD every 32 steps:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: &published
          {period: 32, optimizer_state: keep, lr_compensation: false, drift_correction: false, start_method: fork}
    tune: &lower {optimizer.lr: [0.003, 0.01, 0.03]}
  DiLoCo:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args: {<<: *published, outer_optimizer: nesterov}
    tune: *lower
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
        init_args: {<<: *published, period: 384}
    tune: *lower
  DiLoCo with less momentum:
    control: DDP
    overrides:
      trainer.strategy:
        class_path: LocalSGDStrategy
        init_args:
          <<: *published
          outer_optimizer: {class_path: torch.optim.SGD, init_args: {lr: 1.0, nesterov: true}}
      optimizer.lr: 0.01
    tune: {trainer.strategy.outer_optimizer.momentum: [0.5, 0.7, 0.9]}

  DDP, skewed: {like: DDP, overrides: &skewed {data.partition_skew: 0.8}, tune: *lower}
  Local SGD every 32 steps, skewed: &retuned
    {like: Local SGD every 32 steps, overrides: *skewed, tune: *lower, control: "DDP, skewed"}
  DiLoCo, skewed: {<<: *retuned, like: DiLoCo}
  Stochastic-Sign, skewed: {<<: *retuned, like: Stochastic-Sign, tune: {optimizer.lr: [0.0003, 0.001, 0.003]}}
  Stochastic-Sign with feedback, skewed:
    {<<: *retuned, like: Stochastic-Sign with feedback, tune: &lowest {optimizer.lr: [0.001, 0.003, 0.01]}}
  One-shot averaging, skewed: {<<: *retuned, like: One-shot averaging, tune: *lowest}
