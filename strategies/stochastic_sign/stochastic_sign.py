"""Training in which ranks exchange one bit for each coordinate of their gradients."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from datetime import timedelta
from functools import partial
from typing import Any, ClassVar

import torch
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_one_of,
    expect_switch,
    is_finite_at_least,
    warn_no_effect,
)
from lightning_sgd._run.finding import Finding, with_caveat, with_details
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.distributed.flat_buffers import carry_over, spans
from lightning_sgd.functional.distributed.stochastic_sign import common_widths, exceeds_noise
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.fingerprints import short_hash
from lightning_sgd.strategies._core.unwrapped import InitialWeights, StartMethod
from lightning_sgd.strategies._equal.equal_replicas import BufferRule
from lightning_sgd.strategies._equal.gradient_aggregation import (
    GradientAggregationStrategy,
    Workers,
    accumulates,
)
from lightning_sgd.strategies._equal.gradient_replica import GradientReplica
from lightning_sgd.strategies._guards.reload_watch import ReloadWatch
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from lightning_sgd.strategies.stochastic_sign.common_zeros import common_zeros
from lightning_sgd.strategies.stochastic_sign.compressors import (
    DPSign,
    SignCompressor,
    StoSign,
    get_compressor,
)
from lightning_sgd.strategies.stochastic_sign.noise_widths import NoiseWidths, measure_sizes
from lightning_sgd.strategies.stochastic_sign.requirements import (
    refuse_leaks,
    refuse_missing_rows,
    refuse_momentum,
    refuse_unnamed_votes,
    warn_of_failed_weights,
    warn_of_few_voters,
    warn_of_hooks_on_votes,
    warn_of_other_steps,
)
from lightning_sgd.strategies.stochastic_sign.sign_vote import FeedbackRule, SignVote, Ties
from lightning_sgd.strategies.stochastic_sign.vote_weights import VoteWeights, Weighting
from lightning_sgd.strategies.stochastic_sign.worker_hooks import MicroBatchClipping, RankHooks

FAULTY = 2**20
"""Factor of the number of broken gradients in the number that every rank sends to the others."""

ZEROS = 2**40
"""Is added to that number if each gradient of the rank has a zero. Only then can all workers have one in common."""

SAMPLE = 2**14
"""Coordinates on which flipped and certain signs are counted."""

VOTE_DECAY = 0.6
"""That of the reference code."""


@check_arguments
class StochasticSignStrategy(GradientAggregationStrategy):
    r"""Compresses gradients to one stochastic sign per coordinate, and aggregates them by majority vote.

    Every worker draws the sign q of each coordinate, +1 with a probability that grows with the gradient. Rank i counts
    the votes for the i-th shard of the coordinates, and sends the outcome s to all,

    .. math:: s = \mathrm{sgn} \sum_m q_m, \qquad w \leftarrow w - \eta\,s .

    With ``error_feedback`` and the residual e, which rank i keeps of its shard,

    .. math:: u = e + \tfrac1M \sum_m q_m, \qquad s = \tfrac{\|u\|_1}{d}\,\mathrm{sgn}\,u, \qquad e \leftarrow u - s .

    ``feedback_rule="vote"`` is the rule of the reference code, :math:`u = e + \sum_m q_m` and
    :math:`s = \mathrm{sgn}\,u`. With ``vote_weights`` each vote is multiplied by a weight, which starts at 1 and
    follows :math:`c_m \leftarrow \beta c_m + q_m\,\mathrm{sgn}\,s`, per coordinate or averaged over the coordinates.

    Replicas stay bitwise identical. The optimizer receives s as its gradient: use SGD with a learning rate decaying to
    zero. Clipping and ``on_before_optimizer_step`` act on each worker's gradient, before its signs are drawn. Except
    under ``DPSign``, s is zero wherever the gradients of all workers are zero.

    Cost per rank and step for d parameters on n ranks: :math:`\tfrac{d}{4}\tfrac{n-1}{n}` bytes, a 32nd of a ring
    all-reduce, in one message each way; about 6 ms per million parameters on a CPU, most of it for random numbers.
    If all gradients have zeros, finding the common ones at most doubles the bytes. Error feedback stores 4d/n bytes per
    rank. Weights per coordinate store 4d bytes per rank, also in checkpoints, and send nothing; weights per worker send
    8(n + 1) more bytes to each rank.

    Call :meth:`mark_loaded` if you write new weights during training.

    Logged every ``log_every_n_steps`` steps, where a step is a batch that ends with an optimizer update:

    =================================  ===============================================================
    Key                                Meaning, for the logging rank
    =================================  ===============================================================
    ``comm/bytes_per_step``            bytes sent per step
    ``comm/messages_per_step``         messages sent to other ranks per step
    ``comm/blocked_seconds_per_step``  seconds spent waiting for communication per step
    ``stochastic_sign/tied``           fraction of coordinates with a tied vote
    ``stochastic_sign/flipped``        fraction of signs that differ from the sign of the gradient
    ``stochastic_sign/certain``        fraction of gradients beyond the width of the noise
    ``stochastic_sign/epsilon``        with ``DPSign``, the privacy budget spent so far
    =================================  ===============================================================

    Args:
        compressor: How signs are drawn: ``sto``, ``sign``, with settings such as ``sto(b=0.1)``, or an object:
            :class:`~lightning_sgd.StoSign`, :class:`~lightning_sgd.Sign`, :class:`~lightning_sgd.ProxSign`,
            :class:`~lightning_sgd.DPSign`.
        error_feedback: Carry the compression error over to the next step. With the default ``feedback_rule``, steps
            then scale with the mean vote, so set ``lr`` to the SGD learning rate times the noise width.
        ties: How to break ties with an even number of workers: at ``random``, or with the ``previous`` outcome.
        workers: What counts as a worker: each ``rank``, each ``micro_batch`` of ``accumulate_grad_batches`` (single
            device only), or ``both``, each micro-batch of each rank.
        buffers: The buffers of evaluation and checkpoints. ``auto`` takes the median of normalization statistics, keeps
            non-persistent buffers local, and copies the others from the first rank that does not look faulty. Or treat
            all alike: ``median``, ``mean``, copy from ``rank0``, or keep them ``local``.
        initial_weights: ``broadcast`` the weights of rank 0, or only ``verify`` that they match on all ranks.
        sigterm_every_n_batches: With 0, each rank stops alone on SIGTERM; otherwise all stop after the same step.
        process_group_backend: As in ``DDPStrategy``; defaults to NCCL on GPUs and gloo elsewhere.
        timeout: How long a rank waits for the others before raising an error.
        start_method: How processes are started on one machine; ``popen`` for scripts, ``fork`` for notebooks.
        save_distributed_checkpoint: Save a folder in which each rank writes its own part, instead of gathering one
            file on rank 0. Requires a file system that all ranks share.
        feedback_rule: What a step with ``error_feedback`` takes from the residual: its ``scaled`` signs, or one
            ``vote``, in which case every weight with a gradient still moves by ``lr``.
        vote_weights: Votes are ``equal``, or weighted by their agreement with earlier outcomes, with one weight per
            ``worker`` or per worker and ``coordinate``. A micro-batch is identified by its position in the step.
        vote_decay: Factor of the old vote weights in each step [β], in [0, 1]. With 1 they accumulate, and negative
            ones count as zero.

    Raises:
        ValueError: If an argument is out of range, or arguments contradict each other.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> strategy = StochasticSignStrategy("sto", error_feedback=True)
        >>> trainer = Trainer(strategy=strategy, accelerator="cpu", devices=4, logger=False)

    Reference:
        Richeng Jin, Yufan Huang, Xiaofan He, Huaiyu Dai, Tianfu Wu. Stochastic-Sign SGD for Federated Learning with
        Theoretical Guarantees. arXiv 2002.10940, 2020.
    """

    own_keys = ("sign_seed",)
    _keeps_zeros = True
    _worker_hooks: RankHooks | MicroBatchClipping | None = None

    metric_keys: ClassVar[tuple[str, ...]] = (
        "comm/bytes_per_step",
        "comm/messages_per_step",
        "comm/blocked_seconds_per_step",
        "stochastic_sign/tied",
        "stochastic_sign/flipped",
        "stochastic_sign/certain",
        "stochastic_sign/epsilon",
    )

    def __init__(
        self,
        compressor: str | SignCompressor = "sto",
        error_feedback: bool = False,
        ties: Ties = "random",
        workers: Workers = "rank",
        buffers: BufferRule = "auto",
        initial_weights: InitialWeights = "broadcast",
        sigterm_every_n_batches: int = 1,
        process_group_backend: str | None = None,
        timeout: timedelta = timedelta(minutes=30),
        start_method: StartMethod = "popen",
        save_distributed_checkpoint: bool = False,
        feedback_rule: FeedbackRule = "scaled",
        vote_weights: Weighting = "equal",
        vote_decay: float = VOTE_DECAY,
    ) -> None:
        super().__init__(
            workers=workers,
            buffers=buffers,
            initial_weights=initial_weights,
            sigterm_every_n_batches=sigterm_every_n_batches,
            process_group_backend=process_group_backend,
            timeout=timeout,
            start_method=start_method,
        )
        self._set_checkpoint_format(save_distributed_checkpoint)
        self.compressor = get_compressor(compressor)
        expect_switch(error_feedback, "error_feedback")
        expect_one_of(ties, Ties, "ties", "The default is 'random'.")
        if error_feedback and ties != "random":
            warn_no_effect(
                "`ties` has no effect with error feedback: a mean vote of zero counts as positive."
            )
        expect_one_of(feedback_rule, FeedbackRule, "feedback_rule", "The default is 'scaled'.")
        fits = error_feedback or feedback_rule == "scaled"
        expected = f"True with feedback_rule='{feedback_rule}'"
        expect(fits, "error_feedback", expected, error_feedback, "Enable it, or remove the rule.")
        expect_one_of(vote_weights, Weighting, "vote_weights", "The default is 'equal'.")
        refuse_unnamed_votes(self.compressor, workers, vote_weights)
        fits = is_finite_at_least(vote_decay, 0) and vote_decay <= 1
        expect(fits, "vote_decay", "in [0, 1]", vote_decay, f"The default is {VOTE_DECAY}.")
        if vote_weights == "equal" and vote_decay != VOTE_DECAY:
            warn_no_effect("`vote_decay` has no effect with equal votes: set `vote_weights`.")
        self.error_feedback = error_feedback
        self.ties = ties
        self.feedback_rule = feedback_rule
        self.vote_weights = vote_weights
        self.vote_decay = vote_decay
        self._votes: list[SignVote] = []
        self._widths: list[NoiseWidths] = []
        self._seed = 0
        self._has_warned = False
        self._found: dict[str, float] = {}
        self._logged_shares: dict[str, float] = {}

    def describe(self) -> MessageLike:
        """Describe how gradients are compressed and aggregated."""
        unit = "micro-batch" if self._micro_batches_vote else "rank"
        how = "with error feedback" if self.error_feedback else "by majority"
        if self.feedback_rule == "vote":
            how += " in units of votes"
        if self.vote_weights != "equal":
            how += f", weighted per {self.vote_weights}"
        drawn = f"one bit per coordinate from each {unit}, drawn by {self.compressor!r}"
        if self.error_feedback and self.feedback_rule == "scaled":
            advice = "; feedback_rule='scaled' needs a higher lr than 'vote'"
            return detail(f"{drawn}, combined {how}", "compressed") + advice
        return detail(drawn, "compressed to one bit") + f", combined {how}"

    @property
    def _micro_batches_vote(self) -> bool:
        return self.workers != "rank" and not self.compressor.adds_micro_batches

    @property
    def num_shards(self) -> int:
        """Always 1, because gradients are not sharded."""
        return 1

    @property
    def is_identity_on_one_rank(self) -> bool:
        """False, so that a learning rate means the same on any number of workers."""
        return False

    @property
    def gives_votes(self) -> bool:
        """Always true, because the optimizer receives the result of a vote instead of a gradient."""
        return True

    @property
    def hooks_get_votes(self) -> bool:
        """Whether ``on_before_optimizer_step`` follows the vote, because a rank has no single gradient to show it."""
        return self.workers != "rank"

    @property
    def _private(self) -> DPSign | None:
        """The compressor, if it keeps a privacy budget."""
        return self.compressor if isinstance(self.compressor, DPSign) else None

    # Set-up.

    def choose(self, checkpoint: Mapping[str, Any] | None) -> None:
        """Add the privacy that the run of a checkpoint has spent, whatever else of it is restored."""
        if checkpoint is not None and self._private is not None:
            self._private.ledger.resume(checkpoint, self._private.privacy_cost)

    def begin(self) -> None:
        """Create a vote for each optimizer."""
        super().begin()
        if self.num_ranks > 1:
            refuse_leaks(self.compressor, self._module.buffers(), self.buffer_rule)
        refuse_missing_rows(self.compressor, self.workers)
        if self.is_global_zero:
            per_rank = self._accumulation if self._micro_batches_vote else 1
            # A scheduler sets the number of micro-batches only when an epoch starts.
            if not (self._micro_batches_vote and per_rank == 1 and accumulates(self._trainer)):
                warn_of_few_voters(self.vote_weights, self.num_ranks * per_rank)
            warn_of_failed_weights(self.vote_weights)
            if self.hooks_get_votes:
                warn_of_hooks_on_votes(self._trainer)
        self._votes = [self._make_vote() for _ in self.replicas]
        self._widths = [NoiseWidths() for _ in self.replicas]
        # `seed_everything` gives all ranks one seed, from which each makes its own.
        self._seed = torch.initial_seed() % 2**63
        self._has_warned = False
        self._found = {}
        self._logged_shares = {}
        self._keeps_zeros = True
        self._worker_hooks = self._make_worker_hooks()
        if self._private is not None:
            self._private.ledger.begin(self.exchange)

    def _make_worker_hooks(self) -> RankHooks | MicroBatchClipping:
        if self.hooks_get_votes:
            return MicroBatchClipping(self._phases, self._trainer)
        return RankHooks(self._phases)

    def take_over(self, replica: OptimizerParameters) -> None:
        """Check that the optimizer suits votes."""
        refuse_momentum(self.compressor, replica.optimizer)
        if self.is_global_zero:
            warn_of_other_steps(replica.optimizer)

    def _make_vote(self) -> SignVote:
        rank, num = (0, 1) if self.exchange is None else (self.exchange.rank, self.num_ranks)
        is_equal = self.vote_weights == "equal"
        return SignVote(
            rank,
            num,
            self.ties,
            error_feedback=self.error_feedback,
            feedback_rule=self.feedback_rule,
            weights=None if is_equal else VoteWeights(self.vote_weights, self.vote_decay),
        )

    def _generator(self, replica: GradientReplica, use: str) -> torch.Generator:
        """Make a generator for one use in one step: resuming needs no state of it."""
        generator = torch.Generator(replica.gradients.rows.device)
        if self.compressor.is_private:
            generator.seed()  # from the operating system
            return generator
        place = f"{use} {self._seed} {self.global_rank} {replica.index} {replica.num_steps}"
        return generator.manual_seed(short_hash(place.encode()))

    def teardown(self) -> None:
        """Free the buffers."""
        self._worker_hooks = None
        super().teardown()

    # Training.

    def make_reload_watch(self) -> ReloadWatch | None:
        """Watch the weights if a vote depends on earlier ones. Each rank decides alone, since others may be faulty."""
        if self.compressor.width_rule is None and not self._votes[0].remembers:
            return None
        return ReloadWatch(self._module, self.replicas)

    def restart(self, reloaded: list[Tensor]) -> None:
        """Drop the error feedback and the widths, whose noise would drown the gradients after a spike."""
        for replica in self.replicas:
            self._widths[replica.index].forget(reloaded, replica.tensors)
            self._votes[replica.index].forget(spans(reloaded, replica.tensors))

    def _carry_over(self, replica: OptimizerParameters, before: list[Tensor]) -> None:
        vote = self._votes[replica.index]
        widths = self._widths[replica.index]
        if vote.remembers and self.exchange is not None:
            self.exchange.expect_no_gradients(replica.num_steps)
        if (memory := vote.whole_memory(self.exchange, replica.num_steps)) is not None:
            vote.load_memory(carry_over(memory, before, replica.tensors))
        if vote.weights is not None:
            vote.weights.forget_coordinates()
        widths.carry_over(before, replica.tensors)

    def allow_skips(self, is_skipped: Callable[[Optimizer], bool]) -> None:
        """Let ``SkipBadSteps`` judge the gradients of the ranks before they vote."""
        remedy = "Micro-batches that are not finite are excluded from the vote anyway, so remove the callback."
        expect(self.workers == "rank", "workers", "'rank' with SkipBadSteps", self.workers, remedy)
        remedy = "The gradient norms would leave the ranks without noise. Remove the callback."
        got = Words(type(self.compressor).__name__)
        expected = "one without a privacy guarantee, with SkipBadSteps"
        expect(not self.compressor.is_private, "compressor", expected, got, remedy)
        super().allow_skips(is_skipped)

    def _stepping_together(self, replica: OptimizerParameters) -> AllToAll | None:
        return self.exchange

    def before_step(self, replica: OptimizerParameters) -> None:
        """Replace the gradients by their vote, unless the step is skipped."""
        if self._phases.is_skipped(replica):
            self._num_skipped = 0
            self._num_backwards = 0
        else:
            super().before_step(replica)

    def finish_gradient(self, replica: GradientReplica, factor: float) -> float:
        """Let clipping and hooks act on a worker's gradient, as they do on the mean under DDP."""
        assert self._worker_hooks is not None
        return self._worker_hooks.run(replica, factor)

    def _combine(self, replica: GradientReplica, rows: Tensor) -> tuple[Tensor | None, list[bool]]:
        if (private := self._private) is not None:
            private.ledger.spend(private.privacy_cost, is_reported=self.local_rank == 0)
        return self._vote(replica, rows)

    def _vote(self, replica: GradientReplica, rows: Tensor) -> tuple[Tensor | None, list[bool]]:
        vote = self._votes[replica.index]
        num_rows = len(rows)
        vote.fit(replica.gradients.numel, self.exchange, replica.num_steps)
        is_dense = rows.all(dim=1).to("cpu", non_blocking=True)  # arrives with the sizes
        measured = measure_sizes(replica, rows, self.compressor)
        is_finite = measured.isfinite().all(dim=1)
        # Which entries are zero would reveal private data.
        is_wanted = (self._keeps_zeros or self._phases.has_hooks) and not self.compressor.is_private
        has_zeros = is_wanted and not is_dense[is_finite].any()
        is_usable = is_finite.tolist()
        usable = _keep_rows_(rows, is_usable)
        num_faulty = num_rows - len(usable) - replica.num_absent
        # As between ranks: in a mean, one outlier would drown all other votes in noise.
        sizes = common_widths(measured.where(is_finite[:, None], 0.0))
        widths = self._widths[replica.index]
        has_widths = self.compressor.width_rule is not None
        agreed = widths.agree(replica, self.exchange, sizes) if has_widths else None
        draw = self._prepare_draws(replica, usable, agreed)
        num_absent = replica.num_absent
        if self.compressor.adds_micro_batches:
            is_empty = not len(usable)
            for row in usable[1:]:
                usable[0] += row
            usable = usable[:1]
            num_rows = 1
            num_faulty = int(is_empty and num_faulty > 0)
            num_absent = int(is_empty and not num_faulty)
        weights_rows = vote.weights is not None and self._micro_batches_vote
        if weights_rows:
            # One plane per worker instead of their sum; those missing from an incomplete window stay empty.
            is_usable += [False] * (self._accumulation - num_rows)
            own = usable.split(list(map(int, is_usable)))
            planes = torch.cat([vote.draw(row, 1, draw) for row in own])
        else:
            planes = vote.draw(usable, num_rows, draw)
        self._measure_signs(replica, usable)
        # Order of collectives on all ranks: signs with sizes, masks of used parameters if they differ, zeros if all
        # ranks have some, outcomes.
        own_note = num_absent + FAULTY * num_faulty + (ZEROS if has_zeros else 0)
        digits, all_sizes, metadata = self._send(replica, planes, sizes, num_rows, own_note)
        used = replica.gradients.used
        if self.exchange is not None:
            used = replica.used_by(self.exchange, metadata, lambda count: count > 0)
        notes = [note % ZEROS for _, note in metadata]
        num_votes = self._count_votes(notes, num_rows, replica.num_steps)
        if not num_votes:
            if self.exchange is not None:
                self.exchange.read([], Purpose.GRADIENTS, replica.num_steps)
            widths.update(replica, all_sizes, self.compressor)
            return None, used
        is_zero = None
        if has_zeros and all(note >= ZEROS for _, note in metadata):
            is_zero = common_zeros(vote.find_zeros(usable), self.exchange, replica.num_steps)
        unused = self._unused(replica, vote, used, is_zero)
        coins = self._generator(replica, "ties")
        has_voted = [not note for note in notes]
        if weights_rows:
            digits = [list(planes)]
            has_voted = is_usable
        own_outcome = vote.decide(digits, num_votes, unused, coins, has_voted)
        outcome = self._gather_outcomes(own_outcome, replica.num_steps)
        widths.update(replica, all_sizes, self.compressor)
        result = replica.gradients.rows[0]
        if not (vote.is_scaled or self.has_scaler or self._moves_gradients):
            result = result.view(torch.int8)[: len(result)]  # ±1 without a factor takes one byte
        return vote.decode(outcome, result, is_zero), used

    def _gather_outcomes(self, own: Tensor, step: int) -> Tensor:
        if self.exchange is None:
            return own[None]
        return self.exchange.all_gather(own, Purpose.GRADIENTS, step)

    def _prepare_draws(
        self, replica: GradientReplica, rows: Tensor, widths: Tensor | None
    ) -> Callable[[Tensor], Tensor]:
        """Let the compressor prepare finite gradients, and return what draws their signs."""
        # `StoSign` takes widths on the host and makes no NaN, which need not hold for a subclass.
        is_plain = type(self.compressor) is StoSign
        self.compressor.prepare(
            replica, rows, widths if is_plain or widths is None else upload(widths, rows.device)
        )
        return partial(
            exceeds_noise if is_plain else self.compressor.draw,
            generator=self._generator(replica, "signs"),
        )

    def aggregate(
        self, replica: GradientReplica, columns: Tensor, absent: list[int]
    ) -> Tensor | None:
        """Not called: gradients themselves never leave a rank."""
        raise NotImplementedError

    def _send(
        self,
        replica: GradientReplica,
        planes: Tensor,
        sizes: Tensor,
        num_rows: int,
        note: int,
    ) -> tuple[list[list[Tensor]], Tensor, list[list[int]]]:
        """Send each rank its shard of the counts, and to all what the widths of the next step depend on.

        The note says how many rows are left out: those without a gradient, and ``FAULTY`` times those that are broken.
        It also includes ``ZEROS``, if that applies.

        Returns:
            For each power of two the words of all ranks for this one's shard; the sizes of all ranks, which reach the
            CPU in the next wait for an exchange; and for each rank a hash of the used parameters and its note.
        """
        n = self.num_ranks
        shards = planes.view(len(planes), n, -1).transpose(0, 1).flatten(1)
        has_widths = self.compressor.width_rule is not None
        if self.exchange is None:
            return [[plane] for plane in planes], sizes[None], [[0, note]]
        parts = shards.contiguous().view(torch.uint8)
        num_bytes = parts.shape[1]
        if has_widths:
            content = upload(sizes.float(), parts.device).view(torch.uint8).expand(n, -1)
            parts = torch.cat([parts, content], dim=1)
        # A rank saves its vote weights also after a failure, so they must never see what a failed exchange leaves.
        block = self.vote_weights != "equal"
        received, metadata = replica.exchange_parts(
            self.exchange, parts, num_rows, note, block=block
        )
        if has_widths:
            measured = received[:, num_bytes:].contiguous().view(torch.float32)
            sizes = measured.to("cpu", non_blocking=True)
        words = received[:, :num_bytes].contiguous().view(torch.int64)
        return list(map(list, words.view(n, len(planes), -1).transpose(0, 1))), sizes, metadata

    def _count_votes(self, notes: list[int], num_rows: int, step: int) -> int:
        """Return the number of workers that vote, 0 if there is to be no step; the same on all ranks."""
        total = num_rows * len(notes)
        num_faulty, num_absent = (
            sum(part) for part in zip(*(divmod(n, FAULTY) for n in notes), strict=True)
        )
        wrong = [rank for rank, note in enumerate(notes) if note >= FAULTY]
        num_votes: int = total - num_faulty - num_absent
        # A GradScaler lowers its factor only if it sees an overflow; one rank alone must not stop the others for ever.
        if self.has_scaler:
            return 0 if 2 * num_faulty > total else num_votes
        remedy = "Lower the learning rate."
        expect(
            bool(num_votes or not wrong),
            "gradients",
            f"finite after step {step}",
            Words("non-finite values on every rank"),
            remedy,
        )
        if wrong and not self._has_warned:
            self._has_warned = True
            rank_zero_warn(
                f"Gradients of ranks {wrong} are not finite after step {step}; they are excluded from the vote "
                "until they recover."
            )
        return num_votes

    def _unused(
        self, replica: GradientReplica, vote: SignVote, used: list[bool], is_zero: Tensor | None
    ) -> Tensor | None:
        """Return which coordinates of this rank's shard no rank has a gradient of, if there are any."""
        if (all(used) and is_zero is None) or not (self.error_feedback or vote.weights):
            return None
        gradients = replica.gradients
        unused = gradients.rows.new_zeros(vote.shard_size, dtype=torch.bool)
        if is_zero is not None:
            unused |= is_zero.view(self.num_ranks, -1)[vote.rank]
        end = -vote.rank * vote.shard_size
        for view, is_used in zip(gradients.views(gradients.rows[0]), used, strict=True):
            begin, end = end, end + view.numel()
            if not is_used:
                unused[max(begin, 0) : max(end, 0)].fill_(True)
        return unused

    def _measure_signs(self, replica: GradientReplica, rows: Tensor) -> None:
        """Count flipped and certain signs on some coordinates, in steps after which metrics are logged."""
        every: int = self._trainer.log_every_n_steps  # type: ignore[attr-defined]  # set by a connector
        if self.compressor.is_private or not (len(rows) and every) or replica.num_steps % every:
            return
        sample = rows[0, :: max(1, rows.shape[1] // SAMPLE)].contiguous()
        # With a generator of its own: measuring must not change what is sent. Its name is part of the seed.
        signs = self.compressor.draw(sample, self._generator(replica, "look"))
        is_wrong = (signs != (sample > 0)) & (sample != 0)
        has_width = self.compressor.has_width
        self._found = {
            "stochastic_sign/flipped": float(is_wrong.float().mean()),
            "stochastic_sign/certain": float((sample.abs() >= 1).float().mean())
            if has_width
            else 1.0,
        }

    def own_metrics(self) -> dict[str, float]:
        """Return the fractions of tied, flipped and deterministic signs, and the privacy budget spent."""
        self._logged_shares = {"stochastic_sign/tied": self._votes[0].tied, **self._found}
        spent = self.compressor.spent(self._num_votes)
        privacy = {} if spent is None else {"stochastic_sign/epsilon": spent}
        return {**self._logged_shares, **privacy}

    @property
    def _num_votes(self) -> float:
        """The votes so far; of private ones, as many at the present noise as reveal as much."""
        if self._private is not None:
            return self._private.ledger.total / self._private.privacy_cost
        return sum(replica.num_steps for replica in self.replicas)

    @torch.no_grad()
    def after_step(self, replica: OptimizerParameters) -> None:
        """Let the compressor correct the parameters, identically on all ranks."""
        super().after_step(replica)
        self.compressor.finish(self._replicas[replica.index])

    def _make_findings(self) -> list[Finding]:
        traffic = with_details(self._traffic_log.finding(), self._say_shares())
        conclusion = self.compressor.conclude(self._num_votes)
        if self._private is not None and self._private.ledger.has_assumed:
            conclusion += " That assumes the same noise before the checkpoint, which has no total."
        return [with_caveat(traffic, conclusion)]

    def _say_shares(self) -> str:
        shares = {key.split("/")[1]: 100 * x for key, x in self._logged_shares.items()}
        if not shares:
            return ""
        said = f" At the last logged step, {shares['tied']:.3g}% of the votes were tied"
        if "flipped" in shares:
            said += f", and {shares['flipped']:.3g}% of the signs differed from the gradient's"
        if self.compressor.has_width and "certain" in shares:
            said += (
                f"; {shares['certain']:.3g}% of the gradients were beyond the width of the noise"
            )
        return f"{said}."

    # Checkpoints.

    def own_state(self) -> dict[str, Any]:
        """Return the seed of this rank's signs, and the weights of the votes that it counts."""
        # Not shared state: gathering weights per coordinate would take n times the model on every rank.
        weights = [vote.weights.state_dict() for vote in self._votes if vote.weights]
        return {"sign_seed": self._seed} | ({"vote_weights": weights} if weights else {})

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Restore the seed of this rank's signs, and the weights of the votes that it counts."""
        self._seed = state["sign_seed"]
        for vote, saved in zip(self._votes, state.get("vote_weights", []), strict=False):
            if vote.weights:
                vote.weights.load_state_dict(saved, self.root_device)

    def shared_state(self) -> dict[str, Any]:
        """Return the noise widths, the privacy spent and the vote state of all shards. Must be called on all ranks."""
        # A rank that saves alone, because another one has failed, has its own shard only.
        exchange = self.exchange if self.can_exchange else None
        is_whole = exchange is not None or self.exchange is None
        votes = [
            vote.state_dict(exchange, replica.num_steps) if is_whole else {}
            for vote, replica in zip(self._votes, self.replicas, strict=True)
        ]
        return {
            "votes": votes,
            "widths": [widths.values for widths in self._widths],
            "keeps_zeros": self._keeps_zeros,
            "privacy": None if self._private is None else self._private.ledger.state_dict(),
        }

    def load_shared_state(self, state: dict[str, Any]) -> None:
        """Restore the vote state, on any number of ranks."""
        device = self.root_device
        # A run of 0.8.0 or earlier continues as it was: with random signs for zeros, unless a hook may mask.
        self._keeps_zeros = state.get("keeps_zeros", "votes" not in state)
        for vote, saved in zip(self._votes, state.get("votes", []), strict=False):
            vote.load_state_dict(saved, device)
        for index, widths in enumerate(state.get("widths", [])):
            self._widths[index].values = None if widths is None else widths.cpu()


def _keep_rows_(matrix: Tensor, is_kept: list[bool]) -> Tensor:
    """Move some rows to the top, in place, and return them; a mask would copy them and wait for the device."""
    kept = [index for index, keep in enumerate(is_kept) if keep]
    for place, index in enumerate(kept):
        if place != index:
            matrix[place] = matrix[index]
    return matrix[: len(kept)]
