"""Computes the report's figures from the buyers' observations. bench/README.md defines them."""

from __future__ import annotations

from collections.abc import Sequence

from bench.common.results import percentile
from bench.crowd.visitors import COMPLETED, GAVE_UP, SOLD_OUT, Observations, Visitor

GOODPUT, DRAINING = "goodput while people arrive, %", "goodput while the queue drains, %"
UNCONFIRMED, P99 = "**charged without confirmation**", "p99 of admitted requests, s"
EARLIEST, WAITED = "winners who arrived earliest, %", "buyers who saw a waiting page"
LONGEST_WAIT = "longest wait for a confirmation, s"
STEP_S = 10
_DRAIN_MIN_S = 5.0  # a shorter phase contains too few purchases for a meaningful rate
_NOTICE_S = 25


def goodput(
    buyers: Sequence[Visitor], capacity: float, first_s: float, arrivals_s: float
) -> tuple[dict[str, float], list[float]]:
    """Return the rate of confirmed purchases, as a percentage of the capacity, per phase and as a timeline.

    The timeline lasts until the queue is empty. `earliest_sale_at` is the first time at which a confirmation is
    possible.
    """
    sales_s = [buyer.ended_s - first_s for buyer in buyers if buyer.outcome == COMPLETED]
    end_s = max(arrivals_s, max(buyer.queued_until_s for buyer in buyers) - first_s)

    def between(from_s: float, to_s: float) -> float:
        return 100 * sum(from_s <= sale_s < to_s for sale_s in sales_s) / (capacity * (to_s - from_s))

    phases = {GOODPUT: between(0, arrivals_s)}
    if end_s - arrivals_s >= _DRAIN_MIN_S:
        phases[DRAINING] = between(arrivals_s, end_s)
    starts_s = range(0, round(end_s / STEP_S) * STEP_S, STEP_S)
    return phases, [between(start_s, min(start_s + STEP_S, end_s)) for start_s in starts_s]


def outcomes(observations: Observations) -> dict[str, float]:
    """Summarise the buyers' outcomes, waiting times and errors."""
    buyers = sorted(observations.visitors, key=lambda buyer: buyer.started_s)
    winners = [buyer for buyer in buyers if buyer.outcome == COMPLETED]
    figures = {
        "buyers": len(buyers),
        "buyers confirmed": len(winners),
        "buyers who gave up": sum(buyer.outcome == GAVE_UP for buyer in buyers),
        UNCONFIRMED: 0,  # filled in from the provider's ledger at the end of the round
        P99: percentile(sorted(observations.latencies_s) or [0], 0.99),
        WAITED: sum(buyer.has_waited for buyer in buyers),
        "waiting pages for buyers": observations.responses["waiting"],
        "429s for buyers": observations.responses["limited"],
        "errors for buyers": observations.responses["error"],
        "streams that failed": observations.responses["stream failed"],
    }
    if winners:
        figures |= {
            EARLIEST: 100 * sum(buyer.outcome == COMPLETED for buyer in buyers[: len(winners)]) / len(winners),
            "hammerers, % of wins": 100 * sum(winner.is_hammerer for winner in winners) / len(winners),
            LONGEST_WAIT: max(winner.ended_s - winner.ordered_s for winner in winners),
        }
    return figures


def sellout(buyers: Sequence[Visitor], bots: Sequence[Visitor], started_s: float) -> dict[str, float]:
    """Summarise the sale of a scarce product. `buyers` includes the bots."""
    sales_s = [buyer.ended_s for buyer in buyers if buyer.outcome == COMPLETED]
    if not sales_s:
        return {}
    last_s = max(sales_s)
    figures = {
        "last sale, s": last_s - started_s,
        "bots' wins": sum(bot.outcome == COMPLETED for bot in bots),
        "bots' proportional share of the wins": len(sales_s) * len(bots) / len(buyers),
    }
    if losers := [buyer for buyer in buyers if buyer.outcome != COMPLETED]:
        waits_s = {loser: max(0, loser.ended_s - max(last_s, loser.started_s)) for loser in losers}
        notices_s = [wait_s for loser, wait_s in waits_s.items() if loser.outcome == SOLD_OUT]
        notified_in_time = sum(wait_s <= _NOTICE_S for wait_s in notices_s)
        figures |= {
            "p99 of the losers' wait after it, s": percentile(sorted(waits_s.values()), 0.99),
            f"losers told within {_NOTICE_S} s, %": 100 * notified_in_time / len(losers),
            "losers never told": len(losers) - len(notices_s),
        }
    return figures
