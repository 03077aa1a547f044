"""Product search. Start with `search.py`, which queries the in-memory `index.py`. `words.py` is the tokenizer."""
