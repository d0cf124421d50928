# In each row, `trainer` goes to the Trainer, `config` replaces parts of the case, and the rest are arguments.
# `draws_differently`: on a device, a coin is drawn for every element instead of every zero, so the CPU is no oracle.

# Rejects every accelerator.
cpu_only: [HogwildStrategy]

# For plug-ins that do not run with the plain case and the arguments in support/settings.py.
needs:
  CurvatureMonitor: {config: {optimizer: {class_path: MLBFGS, init_args: {lr: 0.02, curvature_every_n_steps: 2}}}}
  CommunicationMonitor: {trainer: {devices: 2}}
  ByzantineMonitor: {trainer: {devices: 3, strategy: {class_path: ByzantineStrategy}}}
  ByzantineStrategy: {num_byzantine: 1, trainer: {devices: 4}}
  TeacherStudent: &teacher {config: {model: {class_path: TeacherStudent}, data: {class_path: TeacherStudentData}}}
  TeacherStudentData: *teacher
  TeacherAlignmentMonitor: *teacher
  GrowNet:
    in_features: 61
    out_features: 10
    loss: softmax_cross_entropy
    config: {optimizer: null, data: {class_path: TableDataModule, init_args: {path: "sklearn:digits", batch_size: 64}}}
    trainer: {max_epochs: 4}

# Further code paths.
variants:
  MaSS:
    - {fused: true, trainer: &half {precision: 16-mixed}}
    - {config: &last {channels_last: true, model: {class_path: DigitsClassifier, init_args: {architecture: cnn, hidden_sizes: [4, 4]}}}}
    - {trainer: &brain {precision: bf16-true}}
  NovoGrad:
    - {amsgrad: true, weight_decay: 0.01, config: *last, trainer: *half}
    - {variant: apex, config: *last}
  SignProx:
    - {regularizer: group, config: *last}
    - {regularizer: box, momentum: 0.9, trainer: *half}
  TRSGD:
    - {config: *last, trainer: *half}
  TRAdam:
    - {amsgrad: true, config: *last, trainer: *half}
  MLBFGS:
    - {config: *last}
    - {blocks: layer, direction_norm: graft, curvature_scale: auto}
    - {history_dtype: bfloat16, trainer: *half}
  AdversarialTraining:
    - {attack: &attack {class_path: LpAttack, init_args: {norm: l2, eps: 0.5, steps: 2, restarts: 2}}, objective: trades}
    - {attack: *attack, objective: free}
    - {attack: *attack, objective: fast, ratio: 0.5, trainer: &two {devices: 2}}
  BatchSizeDoubling:
    - {every_n_steps: null, every_n_epochs: 1, trainer: *two}
  CriticalBatchSizeMonitor:
    - {num_batches: 16}  # the default, with which `auto` records the steps
    - {num_batches: 16, trainer: *two}
    - {source: microbatches, log_layers: true, trainer: &four {accumulate_grad_batches: 4}}
    - {source: ranks, trainer: *two}
    - {num_coordinates: 256, log_layers: true, trainer: *two}
  GaussianityMonitor:
    - {num_coordinates: 256, log_layers: true, trainer: *two}
    - {source: microbatches, trainer: *four}
  TailIndexMonitor:
    - {num_batches: 64, trainer: *two}
    - {num_coordinates: 256, log_layers: true, trainer: *two}
    - {source: microbatches, trainer: *four}
  GradientErrorMonitor:
    - {compressor: topk, trainer: *half}
    - {compressor: sign, trainer: *two}
  HardSampleMonitor:
    - {every_n_steps: 2, trainer: *two}
  InputSpanMonitor:
    - {max_batches: 4, trainer: *two}
  RankMonitor:
    - {method: sketch, log_bound: true}
    - {method: svd}
    - {method: cheap, measures: [stable_rank]}
    - {trainer: *two}
  TangentKernelMonitor:
    - {num_samples: 32, num_products: 4, log_change: true}
    - {num_samples: 32, num_products: 4, log_change: true, trainer: *two}
  TitrationMonitor:
    - {probes: noise, num_probes: 32, trainer: *two}
  PrioritySampling:
    - {score: last_layer, order: rank, refresh_every_n_epochs: 1}
    - {score: grad_norm, weight_norm: max, config: &mlp {model: {class_path: DigitsClassifier}}}
    - {score: loss, selection: {class_path: InBatchSelection}}
    - {selection: {class_path: Presampling}}
    - {refresh_every_n_epochs: 1, trainer: *two}
  TailAveraging:
    - {num_batches: 4}
    - {kind: anytime, batch_norm: average}
    - {kind: ema, num_batches: 4, trainer: *two}
    - {num_batches: 4, trainer: {devices: 2, strategy: {class_path: LocalSGDStrategy}}}
  WeightRescaling:
    - {target: init, granularity: filter, every_n_steps: 2, momentum: rescale, log_layers: true}
    - {lr_compensation: true, every_n_steps: 2, trainer: *two}
  CommunicationMonitor:
    - {trainer: {devices: 2, strategy: {class_path: LocalSGDStrategy}}}
    # Long enough to measure the links.
    - {trainer: {devices: 2, limit_train_batches: 7}}
    - {trainer: {devices: 2, limit_train_batches: 7, strategy: {class_path: OverlapLocalSGDStrategy}}}
  LocalSGDStrategy:
    - {period: 3, warmup_steps: 3, optimizer_state: average, trainer: *half, config: &adam {optimizer: {class_path: torch.optim.Adam}}}
    - {period: 3, outer_optimizer: nesterov, fragments: 2, buffers: rank0, config: *last}
    - {period: 3, drift_correction: true, trainer: {precision: 16-mixed, gradient_clip_val: 0.5}}
    - {period: null, average: tail, initial_weights: verify}
    - {period: 3, ranks_per_replica: 2, compression: int4, trainer: &replicas {devices: 4}}
    # Second moments are exchanged after step 16, which is before the checkpoint.
    - {period: 2, compression: int2, trainer: &matched {limit_train_batches: 17}, config: *adam}
    - {trainer: {callbacks: [{class_path: lightning.pytorch.callbacks.EMAWeightAveraging}]}}
    - {trainer: {callbacks: [{class_path: lightning.pytorch.callbacks.EMAWeightAveraging, init_args: {device: cpu}}]}}
  OverlapLocalSGDStrategy:
    - {period: 3, outer_optimizer: adam, fragments: 2, eval_model: anchor}
    - {period: 3, outer_optimizer: average, fragments: 2, eval_model: anchor, trainer: *half}
    - {period: 3, outer_optimizer: nesterov, compression: int8, drift_correction: true}
    - {compression: int1, trainer: *matched, config: *adam}
    - {period: 3, outer_optimizer: delayed_average, compression: int4, ranks_per_replica: 2, trainer: *replicas}
    - {period: 3, outer_optimizer: average, ranks_per_replica: 2, trainer: {<<: [*replicas, *matched]}, config: *adam}
    - {period: 3, outer_optimizer: nesterov, drift_correction: true, ranks_per_replica: 2, trainer: *replicas, config: {model: {class_path: support.devices.training.ShardedClassifier, init_args: {hidden_sizes: [8]}}}}
  GossipPGAStrategy:
    - {topology: ring, order: overlap, wire_dtype: bfloat16, trainer: {devices: 3}}
    - {adaptive: true, period: 2, trainer: *matched, config: *adam}
    - {order: overlap, drift_correction: true}
    - {order: overlap, ranks_per_replica: 2, trainer: *replicas}
    - {order: overlap, period: null, trainer: {callbacks: [{class_path: CommunicationMonitor, init_args: {every_n_steps: 2, max_overhead: null}}]}}
  ShardedStepStrategy:
    - {trainer: {precision: 16-mixed, gradient_clip_val: 0.5}, config: *adam}
    - {config: {<<: *last, optimizer: {class_path: NovoGrad}}, trainer: {devices: 3}}
    - {config: {optimizer: {class_path: torch.optim.AdamW, init_args: {fused: true}}}, trainer: *half}
    - {trainer: {callbacks: [{class_path: lightning.pytorch.callbacks.EMAWeightAveraging}, &masking {class_path: support.devices.training.Masking}]}}
  StochasticSignStrategy:
    - {error_feedback: true, trainer: *half}
    - {compressor: sign, ties: previous, workers: both, config: &coins {draws_differently: true}, trainer: {accumulate_grad_batches: 2}}
    - {compressor: prox(clamp_at_zero=True), config: *coins, trainer: {callbacks: [*masking]}}
    - {error_feedback: true, feedback_rule: vote, vote_weights: worker, vote_decay: 1.0, config: *coins, trainer: {devices: 3}}
  ByzantineStrategy:
    - {aggregator: cclip, num_byzantine: 1, audit_every: 2, trainer: {devices: 3, precision: 16-mixed}}
    - {aggregator: nnm+trmean, num_byzantine: 1, exchange: gathered, trainer: {devices: 4}}
    - {aggregator: cclip, num_byzantine: 0, audit_every: 2, ranks_per_replica: 2, trainer: *replicas}
    - {num_byzantine: 1, workers: micro_batch, attack: {class_path: Mimic, init_args: {num_warmup_steps: 20}}, byzantine_ranks: [1], trainer: {devices: 1, accumulate_grad_batches: 4}}
