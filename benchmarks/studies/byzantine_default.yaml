# The default rule of ByzantineStrategy under the attacks of the built-in study `byzantine`, at the learning rate tuned there.
config: ../../lightning_sgd/study/workloads/mlp.yaml
overrides:
  model.hidden_sizes: [64]
  data.batch_size: 50
  optimizer: {class_path: SGD, init_args: {lr: 1.0}}
  trainer.accumulate_grad_batches: 5
  trainer.max_steps: 330
  trainer.val_check_interval: 1650
  lr_scheduler.num_steps: 330
  trainer.strategy:
    class_path: ByzantineStrategy
    init_args: {workers: micro_batch, worker_momentum: 0.9}
methods:
  Mean:
    overrides: {trainer.strategy.aggregator: mean}
  Default:
    control: Mean
  Sign flip:
    control: Default
    overrides: &sign_flip
      trainer.strategy.attack: SignFlip
      trainer.strategy.byzantine_ranks: [4]
  IPM:
    control: Default
    overrides: &ipm
      trainer.strategy.attack: {class_path: IPM, init_args: {epsilon: 5}}
      trainer.strategy.byzantine_ranks: [4]
  ALIE:
    control: Default
    overrides: &alie {<<: *sign_flip, trainer.strategy.attack: ALIE}
  Min-max:
    control: Default
    overrides: &min_max {<<: *sign_flip, trainer.strategy.attack: MinMax}
  Mimic:
    control: Default
    overrides: &mimic {<<: *sign_flip, trainer.strategy.attack: Mimic}
  Gaussian:
    control: Default
    overrides: &gaussian {<<: *sign_flip, trainer.strategy.attack: GaussianAttack}
  Constant:
    control: Default
    overrides:
      trainer.strategy.attack: {class_path: ConstantAttack, init_args: {value: 0.1}}
      trainer.strategy.byzantine_ranks: [4]
  NaN:
    control: Default
    overrides: {<<: *sign_flip, trainer.strategy.attack: NonFinite}
  Bit flip:
    control: Default
    overrides: {<<: *sign_flip, trainer.strategy.attack: BitFlip}
  Label flip:
    control: Default
    overrides:
      trainer.callbacks+: lightning_sgd.study.data.FlipLastWorker

  # Two faulty workers of ten, whose labels follow Dirichlet(0.1).
  Non-IID mean:
    overrides:
      <<: &non_iid
        data.dirichlet_alpha: 0.1
        data.batch_size: 25
        trainer.accumulate_grad_batches: 10
        trainer.max_steps: 200
        trainer.val_check_interval: 2000
        lr_scheduler.num_steps: 200
      trainer.strategy.aggregator: mean
  Non-IID default:
    control: Non-IID mean
    overrides: *non_iid
  Non-IID, sign flip:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *sign_flip, trainer.strategy.byzantine_ranks: &two [8, 9]}
  Non-IID, IPM:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *ipm, trainer.strategy.byzantine_ranks: *two}
  Non-IID, ALIE:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *alie, trainer.strategy.byzantine_ranks: *two}
  Non-IID, min-max:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *min_max, trainer.strategy.byzantine_ranks: *two}
  Non-IID, mimic:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *mimic, trainer.strategy.byzantine_ranks: *two}
  Non-IID, Gaussian:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *gaussian, trainer.strategy.byzantine_ranks: *two}
