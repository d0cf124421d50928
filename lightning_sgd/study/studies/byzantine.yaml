# One faulty worker of five, under each attack. Workers are micro-batches of one process, and the mean is DDP's rule.
config: ../workloads/mlp.yaml
overrides:
  model.hidden_sizes: [64]
  data.batch_size: 50
  optimizer: SGD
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
    tune: &rates {optimizer.lr: [0.3, 1.0, 3.0]}
  Filter:
    control: Mean
    overrides: {trainer.strategy.aggregator: filter, trainer.strategy.num_byzantine: 1}
    tune: *rates
  Mean, sign flip:
    like: Mean
    control: Mean
    overrides: &sign_flip
      trainer.strategy.attack: SignFlip
      trainer.strategy.byzantine_ranks: [4]
  Filter, sign flip: {like: Filter, control: Filter, overrides: *sign_flip}
  Mean, IPM:
    like: Mean
    control: Mean
    overrides: &ipm
      trainer.strategy.attack: {class_path: IPM, init_args: {epsilon: 5}}
      trainer.strategy.byzantine_ranks: [4]
  Filter, IPM: {like: Filter, control: Filter, overrides: *ipm}
  Mean, ALIE:
    like: Mean
    control: Mean
    overrides: &alie
      trainer.strategy.attack: ALIE
      trainer.strategy.byzantine_ranks: [4]
  Filter, ALIE: {like: Filter, control: Filter, overrides: *alie}
  Mean, min-max:
    like: Mean
    control: Mean
    overrides: &min_max
      trainer.strategy.attack: MinMax
      trainer.strategy.byzantine_ranks: [4]
  Filter, min-max: {like: Filter, control: Filter, overrides: *min_max}
  Mean, mimic:
    like: Mean
    control: Mean
    overrides: &mimic
      trainer.strategy.attack: Mimic
      trainer.strategy.byzantine_ranks: [4]
  Filter, mimic: {like: Filter, control: Filter, overrides: *mimic}
  Mean, Gaussian:
    like: Mean
    control: Mean
    overrides: &gaussian
      trainer.strategy.attack: GaussianAttack
      trainer.strategy.byzantine_ranks: [4]
  Filter, Gaussian: {like: Filter, control: Filter, overrides: *gaussian}
  Mean, constant:
    like: Mean
    control: Mean
    overrides: &constant
      trainer.strategy.attack: {class_path: ConstantAttack, init_args: {value: 0.1}}
      trainer.strategy.byzantine_ranks: [4]
  Filter, constant: {like: Filter, control: Filter, overrides: *constant}
  Filter, NaN:  # no mean: the strategy drops NaN under any rule, which DDP does not
    like: Filter
    control: Filter
    overrides:
      trainer.strategy.attack: NonFinite
      trainer.strategy.byzantine_ranks: [4]
  Mean, bit flip:
    like: Mean
    control: Mean
    overrides: &bit_flip
      trainer.strategy.attack: BitFlip
      trainer.strategy.byzantine_ranks: [4]
  Filter, bit flip: {like: Filter, control: Filter, overrides: *bit_flip}
  Mean, label flip:
    like: Mean
    control: Mean
    overrides: &label_flip
      trainer.callbacks+: lightning_sgd.study.data.FlipLastWorker
  Filter, label flip: {like: Filter, control: Filter, overrides: *label_flip}
