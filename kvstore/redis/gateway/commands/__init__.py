"""Commands that the gateway handles rather than simply forwards. Each module registers its own with `@handler`."""
