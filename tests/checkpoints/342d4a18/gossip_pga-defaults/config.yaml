# lightning.pytorch==2.6.6
seed_everything: 0
trainer:
  accelerator: cpu
  strategy:
    class_path: lightning_sgd.GossipPGAStrategy
    init_args:
      topology: one_peer_exponential
      period: 6
      adaptive: false
      adaptive_warmup_steps: 0
      min_period: 1
      max_period: 64
      loss_smoothing: 0.9
      order: adapt_then_combine
      wire_dtype: full
      buffers: auto
      optimizer_state: auto
      initial_weights: broadcast
      sigterm_every_n_batches: null
      process_group_backend: null
      timeout: 0:30:00
      start_method: popen
      ranks_per_replica: 1
      save_distributed_checkpoint: false
      drift_correction: auto
      lr_compensation: auto
  devices: 4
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
    batch_size: 8
    num_val: 297
    num_test: 1276
    seed: 0
    label_noise: 0.0
    partition_skew: null
    batch_format: tuple
    num_workers: 0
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
