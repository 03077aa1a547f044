"""Renders the order state machines as an SVG for docs/shop/orders.md.

States and arrows come from the transition tables. Positions are set by hand, which reads better than an automatic
layout, and `ValueError` is raised if they do not match the states. The diagram has its own background and follows the
reader's light or dark mode.
"""

from __future__ import annotations

from base64 import b64encode
from enum import StrEnum
from html import escape
from typing import Any, Final, NamedTuple

from services.contracts.states import GRANT, ORDER, PAYMENT, REFUND, RETURN, SHIPMENT, StateMachine

BOX_W: Final = 132
BOX_H: Final = 34
COLUMN_WIDTH: Final = 190
ROW_HEIGHT: Final = 92
MARGIN: Final = 24
TITLE_HEIGHT: Final = 34

# The column and row of each state. A machine's entry arrow comes from the left of its first state.
Position = tuple[float, float]
_ORDER: Final[dict[str, Position]] = {
    "pending_payment": (0.6, 0),
    "confirmed": (2.6, 0),
    "completed": (4.6, 0),
    "expired": (0.6, 1.2),
    "cancelling": (2.6, 1.2),
    "cancelled": (4.6, 1.2),
}
_PAYMENT: Final[dict[str, Position]] = {
    "created": (0.6, 0),
    "authorising": (1.6, 0),
    "unknown": (2.3, 1.15),
    "requires_action": (3.0, 2.3),
    "authorised": (3.85, 0),
    "capturing": (4.85, 0),
    "captured": (6.0, 0),
    "partially_captured": (4.85, 1.15),
    "failed": (1.6, 3.4),
    "voiding": (4.4, 2.3),
    "voided": (6.0, 2.3),
}
_GRANT: Final[dict[str, Position]] = {
    "approved": (0.6, 0), "settled": (3.1, 0), "open": (0.6, 1.1), "withdrawn": (3.1, 1.1),
}  # fmt: skip
_REFUND: Final[dict[str, Position]] = {
    "pending": (0.6, 0), "succeeded": (1.85, 0), "failed": (1.85, 1.1), "settled_outside": (0.6, 1.1),
}  # fmt: skip
_SHIPMENT: Final[dict[str, Position]] = {
    "shipped": (0.6, 0), "delivered": (1.85, 0), "returned_to_sender": (0.6, 1.1), "lost": (1.85, 1.1),
}  # fmt: skip
_RETURN: Final[dict[str, Position]] = {
    "requested": (0.6, 0), "approved": (1.85, 0), "received": (3.1, 0),
    "rejected": (0.6, 1.1), "closed": (1.85, 1.1), "partially_received": (3.1, 1.1),
}  # fmt: skip

# Routes for arrows that cannot run straight from left to right: (exit side, exit offset, entry side, entry offset,
# label position from 0 to 1). The sides are l, r, t and b.
Route = tuple[str, float, str, float, float]
_ROUTES: Final[dict[tuple[str, str, str], Route]] = {
    ("order", "pending_payment", "confirmed"): ("r", -7, "l", -7, 0.3),
    ("order", "confirmed", "pending_payment"): ("l", 4, "r", 4, 0.3),
    ("order", "pending_payment", "expired"): ("b", 0, "t", 0, 0.5),
    ("order", "pending_payment", "cancelling"): ("r", 12, "l", 0, 0.6),
    ("order", "expired", "confirmed"): ("r", 0, "b", -40, 0.2),
    ("order", "cancelled", "confirmed"): ("t", 0, "b", 40, 0.4),
    ("order", "confirmed", "cancelling"): ("b", 0, "t", 0, 0.5),
    ("payment", "", "authorising"): ("t", 0, "t", 0, 0.5),
    ("payment", "authorising", "captured"): ("t", 50, "t", 0, 0.5),
    ("payment", "unknown", "captured"): ("r", -8, "b", -45, 0.76),
    ("payment", "requires_action", "captured"): ("t", 50, "b", -20, 0.43),
    ("payment", "created", "failed"): ("b", 0, "l", 0, 0.35),
    ("payment", "authorising", "unknown"): ("b", 40, "t", -20, 0.5),
    ("payment", "authorising", "requires_action"): ("b", 0, "l", 0, 0.45),
    ("payment", "authorising", "failed"): ("b", -40, "t", -40, 0.6),
    ("payment", "unknown", "requires_action"): ("b", 30, "t", -40, 0.55),
    ("payment", "authorising", "voiding"): ("b", 55, "t", -50, 0.92),
    ("payment", "unknown", "voiding"): ("r", 8, "t", -25, 0.5),
    ("payment", "unknown", "authorised"): ("r", 0, "b", -45, 0.35),
    ("payment", "unknown", "failed"): ("b", -20, "t", 20, 0.6),
    ("payment", "requires_action", "authorised"): ("t", 20, "b", -10, 0.35),
    ("payment", "requires_action", "failed"): ("b", 0, "r", 0, 0.5),
    ("payment", "requires_action", "voiding"): ("r", 0, "l", 0, 0.5),
    ("payment", "authorised", "capturing"): ("r", -6, "l", -6, 0.5),
    ("payment", "capturing", "authorised"): ("l", 9, "r", 9, 0.5),
    ("payment", "authorised", "voiding"): ("b", 40, "t", 0, 0.62),
    ("payment", "authorised", "voided"): ("b", 60, "l", -9, 0.8),
    ("payment", "voiding", "voided"): ("r", 9, "l", 9, 0.6),
    ("payment", "capturing", "voided"): ("r", 10, "t", 0, 0.6),
    ("payment", "voiding", "partially_captured"): ("t", 45, "b", 20, 0.5),
    ("payment", "voiding", "captured"): ("r", -4, "b", 30, 0.7),
    ("payment", "partially_captured", "capturing"): ("t", -30, "b", -30, 0.3),
    ("payment", "capturing", "partially_captured"): ("b", 30, "t", 30, 0.3),
    ("grant", "approved", "settled"): ("r", -12, "l", -12, 0.5),
    ("grant", "approved", "open"): ("b", -40, "t", -40, 0.5),
    ("grant", "open", "approved"): ("t", 30, "b", 30, 0.5),
    ("grant", "open", "settled"): ("r", -12, "l", 0, 0.75),
    ("grant", "settled", "open"): ("l", 13, "r", 1, 0.62),
    ("grant", "approved", "withdrawn"): ("r", 8, "l", -6, 0.25),
    ("grant", "open", "withdrawn"): ("r", 10, "l", 10, 0.6),
    ("grant", "settled", "withdrawn"): ("b", 30, "t", 30, 0.5),
    ("refund", "", "succeeded"): ("t", 0, "t", 0, 0.5),
    ("refund", "succeeded", "failed"): ("b", 0, "t", 0, 0.5),
    ("refund", "pending", "failed"): ("r", 8, "t", -45, 0.55),
    ("shipment", "shipped", "returned_to_sender"): ("b", 0, "t", 0, 0.5),
    ("shipment", "shipped", "lost"): ("r", 8, "t", -45, 0.55),
    ("shipment", "shipped", "shipped"): ("t", -45, "t", 45, 0.5),
    ("shipment", "lost", "delivered"): ("t", 30, "b", 30, 0.5),
    ("shipment", "lost", "returned_to_sender"): ("l", 0, "r", 0, 0.5),
    ("return", "requested", "rejected"): ("b", 0, "t", 0, 0.5),
    ("return", "approved", "closed"): ("b", 0, "t", 0, 0.5),
    ("return", "approved", "partially_received"): ("r", 8, "t", -45, 0.55),
    ("return", "partially_received", "received"): ("t", 30, "b", 30, 0.5),
    ("return", "partially_received", "closed"): ("l", 0, "r", 0, 0.5),
    ("return", "partially_received", "partially_received"): ("b", -45, "b", 45, 0.5),
}

_STYLE: Final = """
  .page { fill: #fbfbfa; stroke: #d8d8d4 }
  .box { fill: #e8eef6; stroke: #55708f }
  .end { fill: #e9f1e6; stroke: #5d7f55 }
  .arrow { fill: none; stroke: #6b6f76; stroke-width: 1.3 }
  .head { fill: #6b6f76 }
  text { font: 12px ui-sans-serif, system-ui, "Segoe UI", Helvetica, Arial, sans-serif; fill: #24292f }
  .state { font-weight: 600; text-anchor: middle }
  .event { font-size: 11px; text-anchor: middle; fill: #4c5157 }
  .event { paint-order: stroke; stroke: #fbfbfa; stroke-width: 4px }
  .title { font-size: 14px; font-weight: 700 }
  @media (prefers-color-scheme: dark) {
    .page { fill: #16191d; stroke: #33383f }
    .box { fill: #1f2b3a; stroke: #7f9dc0 }
    .end { fill: #202c20; stroke: #86ab7c }
    .arrow { stroke: #9aa0a8 }
    .head { fill: #9aa0a8 }
    text { fill: #e4e7eb }
    .event { fill: #b4bac2; stroke: #16191d }
  }
"""


class Panel(NamedTuple):
    """A state machine and its position in the diagram."""

    machine: StateMachine[Any, Any]
    positions: dict[str, Position]
    x: float
    y: float


_PANELS: Final = (
    Panel(ORDER, _ORDER, 0, 0),
    Panel(PAYMENT, _PAYMENT, 0, 230),
    Panel(REFUND, _REFUND, 0, 660),
    Panel(SHIPMENT, _SHIPMENT, 0, 885),
    Panel(RETURN, _RETURN, 530, 660),
    Panel(GRANT, _GRANT, 530, 885),
)
WIDTH: Final = 1310
HEIGHT: Final = 1105


def image() -> str:
    """Return the diagram as an HTML image. An inline SVG would apply its styles to the whole page."""
    source = f"data:image/svg+xml;base64,{b64encode(draw().encode()).decode()}"
    return f'<img alt="The states of an order, a payment, a grant, a refund, a shipment and a return" src="{source}">'


def draw() -> str:
    """Return the SVG."""
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-labelledby="title">',
        '<title id="title">The states of an order and its related records</title>',
        f"<style>{_STYLE}</style>",
        '<defs><marker id="head" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="8" markerHeight="8" orient="auto">'
        '<path class="head" d="M0,0.5 L8,4 L0,7.5 Z"/></marker></defs>',
        f'<rect class="page" x="0.5" y="0.5" width="{WIDTH - 1}" height="{HEIGHT - 1}" rx="10"/>',
    ]
    for panel in _PANELS:
        parts += _draw_panel(panel)
    return "\n".join([*parts, "</svg>", ""])


def _draw_panel(panel: Panel) -> list[str]:
    machine = panel.machine
    positions = panel.positions
    states = {str(transition.target) for transition in machine.transitions}
    if states != set(positions):
        raise ValueError(
            f"the {machine.noun} diagram and its transition table differ in these states: {states ^ set(positions)}"
        )
    events: dict[tuple[str, str], list[str]] = {}
    for transition in machine.transitions:
        events.setdefault((str(transition.source or ""), str(transition.target)), []).append(_label(transition.event))
    non_terminal = {source for source, _ in events}
    parts = [
        f'<text class="title" x="{panel.x + MARGIN}" y="{panel.y + TITLE_HEIGHT}">{machine.noun.capitalize()}</text>'
    ]
    arrows = []
    labels = []
    for (source, target), names in events.items():
        path, anchor = _arrow(panel, source, target)
        arrows.append(f'<path class="arrow" d="{path}" marker-end="url(#head)"/>')
        label = escape(", ".join(names))
        labels.append(f'<text class="event" x="{anchor[0]:.0f}" y="{anchor[1]:.0f}">{label}</text>')
    parts += arrows
    for state, position in positions.items():
        x, y = _centre(panel, position)
        css_class = "box" if state in non_terminal else "end"
        parts.append(
            f'<rect class="{css_class}" x="{x - BOX_W / 2:.0f}" y="{y - BOX_H / 2:.0f}" width="{BOX_W}" '
            f'height="{BOX_H}" rx="6"/>'
        )
        parts.append(f'<text class="state" x="{x:.0f}" y="{y + 4:.0f}">{state.replace("_", " ")}</text>')
    return parts + labels


def _label(event: StrEnum) -> str:
    return event.removeprefix("be_").replace("_", " ")


def _centre(panel: Panel, position: Position) -> tuple[float, float]:
    return panel.x + MARGIN + BOX_W / 2 + position[
        0
    ] * COLUMN_WIDTH, panel.y + TITLE_HEIGHT + MARGIN + BOX_H / 2 + position[1] * ROW_HEIGHT


def _arrow(panel: Panel, source: str, target: str) -> tuple[str, tuple[float, float]]:
    """Return an arrow's SVG path and the position of its label."""
    target_centre = _centre(panel, panel.positions[target])
    if not source and (panel.machine.noun, "", target) in _ROUTES:  # from above, because the left side is taken
        (x, y), _ = _border_point(target_centre, "t", 0)
        return f"M{x:.0f},{y - 40:.0f} L{x:.0f},{y:.0f}", (x + 32, y - 20)
    if not source:
        x = target_centre[0] - BOX_W / 2
        y = target_centre[1]
        return f"M{x - 80:.0f},{y:.0f} L{x:.0f},{y:.0f}", (x - 42, y - 7)
    source_centre = _centre(panel, panel.positions[source])
    exit_side, exit_offset, entry_side, entry_offset, label_t = _ROUTES.get(
        (panel.machine.noun, source, target), ("r", 0, "l", 0, 0.5)
    )
    (x1, y1), (dx1, dy1) = _border_point(source_centre, exit_side, exit_offset)
    (x2, y2), (dx2, dy2) = _border_point(target_centre, entry_side, entry_offset)
    handle_length = max(abs(x2 - x1), abs(y2 - y1)) * 0.45
    if exit_side == entry_side:  # keep the arc clear of the panel above
        handle_length = min(handle_length, 55)
    c1 = (x1 + dx1 * handle_length, y1 + dy1 * handle_length)
    c2 = (x2 + dx2 * handle_length, y2 + dy2 * handle_length)
    points = ((x1, y1), c1, c2, (x2, y2))
    x, y = (_bezier([point[axis] for point in points], label_t) for axis in (0, 1))
    is_horizontal = abs(y2 - y1) < 1
    path = f"M{x1:.0f},{y1:.0f} C{c1[0]:.0f},{c1[1]:.0f} {c2[0]:.0f},{c2[1]:.0f} {x2:.0f},{y2:.0f}"
    return path, (x, y - 7 if is_horizontal else y + 4)


def _border_point(
    centre: tuple[float, float], side: str, offset: float
) -> tuple[tuple[float, float], tuple[float, float]]:
    """Return a point on the border of a box, and the outward normal there."""
    x, y = centre
    match side:
        case "l":
            return (x - BOX_W / 2, y + offset), (-1, 0)
        case "r":
            return (x + BOX_W / 2, y + offset), (1, 0)
        case "t":
            return (x + offset, y - BOX_H / 2), (0, -1)
        case "b":
            return (x + offset, y + BOX_H / 2), (0, 1)
    raise ValueError(f"unknown side: {side}")


def _bezier(values: list[float], t: float) -> float:
    a, b, c, d = values
    u = 1 - t
    return u * u * u * a + 3 * u * u * t * b + 3 * u * t * t * c + t * t * t * d
