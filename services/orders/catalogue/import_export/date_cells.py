"""Detects a number that a spreadsheet has turned into a date, such as `Apr 99` for 4.99 or `19. Okt` for 19.10."""

from __future__ import annotations

import re
from typing import Final

# The months that are short enough to pass as a currency symbol. A test compares them with Babel's, because loading its
# locales here would take 50 MB and block the event loop. A few, such as `mrz`, are only used by spreadsheets.
_MONTHS: Final = """
    abe abr abu ag ago agu août api apr ara aug avg avq avr aza ağu bal birž bře cze dec dek des dets dez dhj dic dis
    dub déc d’ag eka eki ekim elo ene eyl feb febr fev fév févr geg gen giu gru gush haz ian ira iul iun iyl iyn iyul
    iyun jaan jan janv juil juin jul juli july jun june juni juny jän júl júla júlí jún júna júní jūl jūn kas kesä kol
    korr kov kovo kvě kwi led liep lip lis loka lug lut luty mac mag mai maig maio maj maja mar mars mart març may mayo
    maí mei mrt mrz máj mája márc mär märz nis nov noy nën nóv oca ocak oct ogo ogos okt ots ott out ožu paź pri pro qer
    rugp rugs ruj saus sen sep sept set shk sht sie sij spal srp stu sty svi syys tem tet tra urr urt uzt vas velj wrz
    xan xul xuño yan zář září ágú ápr úno únor čvc čvn říj şub απρ αυγ αύγ δεκ ιαν ιουλ ιουν ιούλ ιούν μάι μάρ μαΐ μαρ
    νοέ νοε οκτ σεπ φεβ авг апр ақп бер вер гру груд дек дец жел жні жов жовт июл июль июля июн июнь июня кас кві квіт
    кра лип лис лист лют люты ліп ліс май мам мар март мау мая мај нау нов ное ноя нояб окт сак сен сент сеп сер серп
    сне сту січ сәу там тра трав феб фев февр чер черв чэр шіл юли юни янв яну јан јул јули јун јуни қаз қар қаң қыр ապր
    դեկ հլս հնս հնվ հոկ մարտ մյս մրտ նոյ սեպ փտվ օգս אוג׳ אוק׳ אפר׳ דצמ׳ יולי יוני ינו׳ מאי מרץ נוב׳ ספט׳ פבר׳ اوت مارس
    مايو مه ژوئن अग॰ जन॰ जुल॰ जून दिस॰ नव॰ फ़र॰ मई सित॰ กค กพ กย ตค ธค พค พย มค มิย มีค สค เมย აგვ აპრ დეკ თებ იან ივლ
    ივნ მაი მარ ნოე ოქტ სექ
""".split()  # noqa: SIM905


def is_date(text: str) -> bool:
    """Return whether `text` is a day or a year with the short name of a month."""
    match = re.fullmatch(r"(\D*)(?:\d{1,2}|\d{4})(\D*)", text)
    # These are shekels and a unit, whereas `Nis.99` is a Turkish date, and `05/set` a Portuguese one.
    if match is None or re.search(r"NIS|nis|\d ?(?i:set)\Z", text):
        return False
    return re.sub(r"[\s.,'/-]", "", match[1] + match[2]).lower() in _MONTHS
