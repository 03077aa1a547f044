"""The shop itself: its name, its logo, its legal texts, and what it still needs before it opens."""
