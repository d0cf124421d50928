# Is gradient noise heavy-tailed, or Gaussian, early in training? Nothing is tuned.
config: ../workloads/mlp.yaml
overrides:
  model.hidden_sizes: [128]
  optimizer: {class_path: SGD, init_args: {lr: 0.03, momentum: 0.9}}
  lr_scheduler: null
  trainer.max_steps: 100
  trainer.val_check_interval: 100
columns:
  pooled index: tail_index/pooled
  per-coordinate index: tail_index/coordinate
  directions rejected: gaussianity/rejected
  p-value: gaussianity/p_value
methods:
  Batch size 256:
    overrides:
      trainer.callbacks:
        - class_path: TailIndexMonitor
          init_args: &large {batch_size: 256, every_n_steps: 100, max_overhead: null, source: extra}
        - {class_path: GaussianityMonitor, init_args: *large}
  Batch size 4:
    overrides:
      trainer.callbacks:
        - {class_path: TailIndexMonitor, init_args: &small {<<: *large, batch_size: 4}}
        - {class_path: GaussianityMonitor, init_args: *small}
  Gaussian noise:
    overrides:
      trainer.callbacks:
        - class_path: TailIndexMonitor
          init_args: &gaussian {<<: *large, loss_fn: lightning_sgd.study._probes._gaussian_loss}
        - {class_path: GaussianityMonitor, init_args: *gaussian}
