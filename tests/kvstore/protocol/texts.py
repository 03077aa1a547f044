"""Samples of text that must be shown as it is, and of text with a character that must be escaped."""

from __future__ import annotations


def _tags(text: str) -> str:
    return "".join(chr(0xE0000 + ord(character)) for character in text)


ORDINARY_TEXTS = [
    "grüße",
    "山田\u3000太郎",
    "12\u00a0€",
    "1\u202f000",
    "می\u200cخواهم",
    "PDF\u200cها",
    "\u0600١٢",  # a number sign, which is a visible format character
    "क्\u200dष",
    "അവന്\u200d",  # ends in a joiner
    "ᠭ\u180bᠠ",
    "葛\U000e0100城",
    "👨\u200d👩\u200d👧",
    "👩🏽\u200d⚕\ufe0f",
    "🏳\ufe0f\u200d🌈",
    "❤\ufe0f",
    "1\ufe0f\u20e3",
    f"🏴{_tags('gbwls')}\U000e007f",
    "\U0001fae9",  # Unicode 16
    "\U0001faff",  # not assigned yet
]
DISGUISED_TEXTS = [
    *(f"ad{character}min" for character in "\0\x1b\x7f\x9b\xad\u034f\u061c\u200b\u200c\u200d\u200e\u200f\u2028"),
    *(f"ad{character}min" for character in "\u202a\u202e\u2060\u2066\u2069\u3164\ufe0f\ufeff\uffff\U000e0100"),
    f"admin{_tags('hidden')}",
    f"🏴{_tags('a hidden message')}\U000e007f",
    "é\u200d",
    "山\u200c田",
    "👨\u200d",
    "❤\ufe0f\ufe0f",
    "1\ufe0f",
    "م\u200c\u200c\u200cخ",
    "م\u202eخ",
]
