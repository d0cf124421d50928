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
  Default, sign flip:
    control: Default
    overrides: &sign_flip
      trainer.strategy.attack: SignFlip
      trainer.strategy.byzantine_ranks: [4]
  Default, IPM:
    control: Default
    overrides: &ipm
      trainer.strategy.attack: {class_path: IPM, init_args: {epsilon: 5}}
      trainer.strategy.byzantine_ranks: [4]
  Default, ALIE:
    control: Default
    overrides: &alie {<<: *sign_flip, trainer.strategy.attack: ALIE}
  Default, min-max:
    control: Default
    overrides: &min_max {<<: *sign_flip, trainer.strategy.attack: MinMax}
  Default, mimic:
    control: Default
    overrides: &mimic {<<: *sign_flip, trainer.strategy.attack: Mimic}
  Default, Gaussian:
    control: Default
    overrides: &gaussian {<<: *sign_flip, trainer.strategy.attack: GaussianAttack}
  Default, constant:
    control: Default
    overrides:
      trainer.strategy.attack: {class_path: ConstantAttack, init_args: {value: 0.1}}
      trainer.strategy.byzantine_ranks: [4]
  Default, NaN:
    control: Default
    overrides: {<<: *sign_flip, trainer.strategy.attack: NonFinite}
  Default, bit flip:
    control: Default
    overrides: {<<: *sign_flip, trainer.strategy.attack: BitFlip}
  Default, label flip:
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
  Non-IID default, sign flip:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *sign_flip, trainer.strategy.byzantine_ranks: &two [8, 9]}
  Non-IID default, IPM:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *ipm, trainer.strategy.byzantine_ranks: *two}
  Non-IID default, ALIE:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *alie, trainer.strategy.byzantine_ranks: *two}
  Non-IID default, min-max:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *min_max, trainer.strategy.byzantine_ranks: *two}
  Non-IID default, mimic:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *mimic, trainer.strategy.byzantine_ranks: *two}
  Non-IID default, Gaussian:
    like: Non-IID default
    control: Non-IID default
    overrides: {<<: *gaussian, trainer.strategy.byzantine_ranks: *two}

  # The rule that the card recommends against an attacker, where the default loses most.
  Non-IID clipping:
    like: Non-IID default
    control: Non-IID mean
    overrides: {trainer.strategy.aggregator: "cclip(start='medoid')"}
  Non-IID clipping, sign flip:
    like: Non-IID clipping
    control: Non-IID clipping
    overrides: {<<: *sign_flip, trainer.strategy.byzantine_ranks: *two}
  Non-IID clipping, IPM:
    like: Non-IID clipping
    control: Non-IID clipping
    overrides: {<<: *ipm, trainer.strategy.byzantine_ranks: *two}
