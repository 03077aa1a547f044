"""Chromium settings for the browser tests of the console and the storefront."""

from __future__ import annotations

import os
import shutil

from playwright.sync_api import ViewportSize

from bench.rig.patience import PATIENCE_S

NO_CHROMIUM = "Chromium was not found. Install it (Debian: apt install chromium), or set CHROMIUM to its path"
WIDE, NARROW = ViewportSize(width=1280, height=860), ViewportSize(width=360, height=740)
# Stop Chromium from contacting Google's servers.
CHROMIUM_ARGS = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"]
CHROMIUM_ARGS += ["--disable-gpu", "--disable-software-rasterizer"]  # GPU emulation is slow
# Even headless Chromium renders its toolbar as web pages, which takes over a second per window.
_TOOLBAR_FEATURES = (
    "WebUIOmniboxPopup,WebUIOmniboxAimPopup,InitialWebUI,WebUIReloadButton,SpareRendererForSitePerProcess"
)
# Only the last --disable-features flag takes effect, so we must repeat Playwright's list.
_DISABLED_BY_PLAYWRIGHT = (
    "AimEnabled,AvoidCorsURLLoaderRestartOnRedirect,AvoidUnnecessaryBeforeUnloadCheckSync,DestroyProfileOnBrowserClose,"
    "HttpsFirstBalancedModeAutoEnable,HttpsUpgrades,LensOverlay,MediaRouter,NetworkTimeServiceQuerying,"
    "OptimizationHints,PaintHolding,PreconnectToSearch,ThirdPartyStoragePartitioning"
)
CHROMIUM_ARGS += ["--kiosk", f"--disable-features={_TOOLBAR_FEATURES},{_DISABLED_BY_PLAYWRIGHT}"]
# Returns only the violations, because axe's full result is large.
RUN_AXE = """async (options) => (await axe.run({ resultTypes: ["violations"], ...options })).violations.map(
  (rule) => `${rule.impact}: ${rule.id} at ${rule.nodes.slice(0, 3).map((node) => node.html)}`)"""
TIMEOUT_MS = 1000 * PATIENCE_S


def find_chromium() -> str | None:
    return os.environ.get("CHROMIUM") or shutil.which("chromium") or shutil.which("chromium-browser")
