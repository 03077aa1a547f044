"""The numbered queue for buyers, which the storefront and the order API share (docs/operate/overload.md)."""
