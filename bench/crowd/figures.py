"""Computes the report's figures from the buyers' observations. bench/README.md defines them."""

from __future__ import annotations

import math
from collections.abc import Sequence

from bench.common.results import percentile
from bench.crowd.api_bots import ApiBot
from bench.crowd.visitors import ABANDONED, COMPLETED, GAVE_UP, SOLD_OUT, TURNED_AWAY, Observations, Visitor

GOODPUT = "goodput while people arrive, %"
DRAIN_GOODPUT = "goodput while the queue drains, %"
UNCONFIRMED_CHARGES = "**charged without confirmation**"
P99_LATENCY = "p99 of admitted requests, s"
FAIRNESS = "winners who arrived earliest, %"
QUEUED_BUYERS = "buyers who saw a waiting page"
LONGEST_WAIT = "longest wait for a confirmation, s"
TIMELINE_STEP_S = 10
_DRAIN_MIN_S = 5.0  # a shorter phase contains too few purchases for a meaningful rate
_SOLD_OUT_NOTICE_TARGET_S = 20
_OPENING_S = 3  # in a large crowd, the order of arrival within the first seconds is mostly chance


def goodput(
    buyers: Sequence[Visitor], capacity: float, earliest_sale_at: float, arrivals_s: float
) -> tuple[dict[str, float], list[float]]:
    """Return the rate of confirmed purchases, as a percentage of the capacity, per phase and as a timeline.

    The timeline lasts until the queue is empty. `earliest_sale_at` is the first time at which a confirmation is
    possible.
    """
    sale_offsets_s = [buyer.ended_at - earliest_sale_at for buyer in buyers if buyer.outcome == COMPLETED]
    end_s = max(arrivals_s, max(buyer.left_queue_at for buyer in buyers) - earliest_sale_at)

    def goodput_between(from_s: float, to_s: float) -> float:
        return 100 * sum(from_s <= sale_s < to_s for sale_s in sale_offsets_s) / (capacity * (to_s - from_s))

    phases = {GOODPUT: goodput_between(0, arrivals_s)}
    if end_s - arrivals_s >= _DRAIN_MIN_S:
        phases[DRAIN_GOODPUT] = goodput_between(arrivals_s, end_s)
    starts_s = range(0, round(end_s / TIMELINE_STEP_S) * TIMELINE_STEP_S, TIMELINE_STEP_S)
    return phases, [goodput_between(start_s, min(start_s + TIMELINE_STEP_S, end_s)) for start_s in starts_s]


def outcome_figures(observations: Observations) -> dict[str, float]:
    buyers = sorted(observations.visitors, key=lambda buyer: buyer.started_at)
    winners = [buyer for buyer in buyers if buyer.outcome == COMPLETED]
    figures = {
        "buyers": len(buyers),
        "buyers confirmed": len(winners),
        "buyers who gave up": sum(buyer.outcome == GAVE_UP for buyer in buyers),
        "buyers turned away by a closed queue": sum(buyer.outcome == TURNED_AWAY for buyer in buyers),
        UNCONFIRMED_CHARGES: 0,  # filled in from the provider's ledger at the end of the round
        P99_LATENCY: percentile(sorted(observations.latencies_s) or [0], 0.99),
        "longest request for the checkout page, s": max(observations.checkout_latencies_s, default=0),
        QUEUED_BUYERS: sum(buyer.has_waited for buyer in buyers),
        "waiting pages for buyers": observations.responses["waiting"],
        "polls and reloads": observations.responses["queue file"],
        "images and stylesheets loaded": observations.responses["file"],
        "images and stylesheets that failed": observations.responses["file failed"],
        "429s for buyers": observations.responses["limited"],
        "errors for buyers": observations.responses["error"],
        "streams that failed": observations.responses["stream failed"],
    }
    if winners:
        earliest = [buyer for buyer in buyers if not buyer.will_abandon][: len(winners)]
        figures |= {
            FAIRNESS: 100 * sum(buyer.outcome == COMPLETED for buyer in earliest) / len(winners),
            "hammerers, % of wins": 100 * sum(winner.is_aggressive for winner in winners) / len(winners),
            LONGEST_WAIT: max(winner.ended_at - winner.ordered_at for winner in winners),
        }
    return figures


def sellout_figures(buyers: Sequence[Visitor], bots: Sequence[Visitor], started_at: float) -> dict[str, float]:
    """Summarise the sale of a scarce product. `buyers` includes the bots and the API bots."""
    winners = [buyer for buyer in buyers if buyer.outcome == COMPLETED]
    if not winners:
        return {}
    last_sale_at = max(winner.ended_at for winner in winners)
    early_winners = sum(winner.started_at - started_at <= _OPENING_S for winner in winners)
    figures = {
        "last sale, s": last_sale_at - started_at,
        f"winners who arrived in the first {_OPENING_S} s, %": 100 * early_winners / len(winners),
        "API bots' wins": sum(isinstance(winner, ApiBot) for winner in winners),
        "bots' wins": sum(bot.outcome == COMPLETED for bot in bots),
        "bots' proportional share of the wins": len(winners) * len(bots) / len(buyers),
    }
    if losers := [buyer for buyer in buyers if buyer.outcome != COMPLETED]:
        waits_s = {loser: max(0, loser.ended_at - max(last_sale_at, loser.started_at)) for loser in losers}
        notice_delays_s = [wait_s for loser, wait_s in waits_s.items() if loser.outcome in (SOLD_OUT, TURNED_AWAY)]
        notified_in_time = sum(wait_s <= _SOLD_OUT_NOTICE_TARGET_S for wait_s in notice_delays_s)
        figures |= {
            "p99 of the losers' wait after it, s": percentile(sorted(waits_s.values()), 0.99),
            f"losers told within {_SOLD_OUT_NOTICE_TARGET_S} s, %": 100 * notified_in_time / len(losers),
            "losers never told": len(losers) - len(notice_delays_s),
        }
    return figures


def release_figures(observations: Observations, units: int) -> dict[str, float]:
    """Summarise a limited release of `units` units."""
    buyers = observations.visitors
    opens_at = observations.opens_at
    people = [buyer for buyer in buyers if not buyer.is_bot]
    winners = [buyer for buyer in buyers if buyer.outcome == COMPLETED]
    polling_winners = [winner for winner in winners if winner.is_bot and winner.started_at < opens_at]
    late_winners = [winner for winner in winners if winner.is_bot and winner.started_at >= opens_at]
    failures = [
        person.outcome for person in people if person.has_submitted and person.outcome not in (COMPLETED, ABANDONED)
    ]
    return {
        "**units left unsold**": units - len(winners),
        "last sale, s": max((winner.ended_at - opens_at for winner in winners), default=0),
        "attempts before the start": observations.early_attempts,
        "polling bots' wins": sum(not isinstance(bot, ApiBot) for bot in polling_winners),
        "polling API bots' wins": sum(isinstance(bot, ApiBot) for bot in polling_winners),
        "late bots' wins": sum(not isinstance(bot, ApiBot) for bot in late_winners),
        "late API bots' wins": sum(isinstance(bot, ApiBot) for bot in late_winners),
        "**all late bots' wins while a person was waiting**": sum(
            any(_was_waiting(person, bot.ordered_at) for person in people) for bot in late_winners
        ),
        "people who abandoned the payment": sum(person.outcome == ABANDONED for person in people),
        '**people who submitted in time but read "sold out"**': failures.count(SOLD_OUT),
        "**people who submitted in time but failed otherwise**": len(failures) - failures.count(SOLD_OUT),
    }


def _was_waiting(person: Visitor, at: float) -> bool:
    """Return whether a person wanted a unit at this time, but had not reached the checkout or had been sent away."""
    return person.started_at <= at and (at < person.left_queue_at or person.outcome in (TURNED_AWAY, SOLD_OUT))


def units_sold(buyers: Sequence[Visitor], started_at: float, seconds: float) -> list[float]:
    """Return the total number of confirmed purchases at each step of the timeline."""
    sale_offsets_s = [buyer.ended_at - started_at for buyer in buyers if buyer.outcome == COMPLETED]
    steps_s = range(0, math.ceil(seconds) + TIMELINE_STEP_S, TIMELINE_STEP_S)
    return [sum(sale_s <= step_s for sale_s in sale_offsets_s) for step_s in steps_s]
