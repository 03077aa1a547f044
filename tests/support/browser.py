"""Chromium, for the tests of the console and of the shop's pages."""

from __future__ import annotations

import os
import shutil

from playwright.sync_api import ViewportSize

NO_CHROMIUM = "Chromium is not installed. On Debian: apt install chromium. Or name its program in the variable CHROMIUM"
WIDE, NARROW = ViewportSize(width=1280, height=860), ViewportSize(width=360, height=740)
# Otherwise Chromium keeps calling its maker's servers.
QUIET = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"]
QUIET += ["--disable-gpu", "--disable-software-rasterizer"]  # or it spends much time on imitating a graphics card
# Even without a screen, Chromium makes its own toolbar of web pages. That costs over a second for each window.
_TOOLBAR = "WebUIOmniboxPopup,WebUIOmniboxAimPopup,InitialWebUI,WebUIReloadButton,SpareRendererForSitePerProcess"
# Only the last --disable-features counts. So this repeats the one of Playwright.
_OF_PLAYWRIGHT = (
    "AimEnabled,AvoidCorsURLLoaderRestartOnRedirect,AvoidUnnecessaryBeforeUnloadCheckSync,DestroyProfileOnBrowserClose,"
    "HttpsFirstBalancedModeAutoEnable,HttpsUpgrades,LensOverlay,MediaRouter,NetworkTimeServiceQuerying,"
    "OptimizationHints,PaintHolding,PreconnectToSearch,ThirdPartyStoragePartitioning"
)
QUIET += ["--kiosk", f"--disable-features={_TOOLBAR},{_OF_PLAYWRIGHT}"]


def chromium() -> str | None:
    """Return the path of Chromium, or None if there is none."""
    return os.environ.get("CHROMIUM") or shutil.which("chromium") or shutil.which("chromium-browser")
