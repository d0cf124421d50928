# lightning.pytorch==2.6.6
seed_everything: 0
param_groups: null
decay_norms_and_biases: true
trainer:
  accelerator: cpu
  strategy: auto
  devices: 1
  num_nodes: 1
  precision: null
  logger:
    class_path: lightning.pytorch.loggers.CSVLogger
    init_args:
      save_dir: .
      name: run
      version: ''
      prefix: ''
      flush_logs_every_n_steps: 100
  callbacks:
  - class_path: lightning_sgd.PrioritySampling
    init_args:
      score: grad_norm_bound
      beta: 0.5
      beta_end: null
      uniform_mix: 0.3
      alpha: 1.0
      offset: 0.001
      order: proportional
      pressure: 100.0
      pressure_end: null
      top: 0.5
      weight_norm: none
      stratified: true
      warmup_epochs: 1
      half_life: 2.0
      unseen: mean
      refresh_every_n_epochs: null
      selection: null
      irreducible_losses: null
      seed: 0
      save_figure: true
      draw_every_n_batches: 1
  - class_path: support.frozen_checkpoints.SaveHere
  fast_dev_run: false
  max_epochs: null
  min_epochs: null
  max_steps: 35
  min_steps: null
  max_time: null
  limit_train_batches: null
  limit_val_batches: null
  limit_test_batches: null
  limit_predict_batches: null
  overfit_batches: 0.0
  val_check_interval: null
  check_val_every_n_epoch: 1
  num_sanity_val_steps: null
  log_every_n_steps: 5
  enable_checkpointing: false
  enable_progress_bar: false
  enable_model_summary: false
  accumulate_grad_batches: 1
  gradient_clip_val: null
  gradient_clip_algorithm: null
  deterministic: null
  benchmark: null
  inference_mode: true
  use_distributed_sampler: true
  profiler: null
  detect_anomaly: false
  barebones: false
  plugins: null
  sync_batchnorm: false
  reload_dataloaders_every_n_epochs: 0
  default_root_dir: null
  enable_autolog_hparams: true
  model_registry: null
model:
  class_path: lightning_sgd.DigitsClassifier
  init_args:
    architecture: mlp
    hidden_sizes:
    - 8
    batch_norm: false
data:
  class_path: lightning_sgd.DigitsDataModule
  init_args:
    batch_size: 32
    num_val: 297
    num_test: 1276
    seed: 0
    label_noise: 0.0
    partition_skew: null
    batch_format: tuple
    num_workers: 0
test_after_fit: false
save_random_states: true
predictions: predictions.csv
use: null
optimizer:
  class_path: torch.optim.Adam
  init_args:
    lr: 0.01
    betas:
    - 0.9
    - 0.999
    eps: 1.0e-08
    weight_decay: 0.0
    amsgrad: false
    foreach: null
    maximize: false
    capturable: false
    differentiable: false
    fused: null
    decoupled_weight_decay: false
lr_scheduler: null
ckpt_path: null
weights_only: null
