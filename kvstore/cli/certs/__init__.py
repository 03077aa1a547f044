"""`kvstore certs`: the commands (`commands.py`), and the certificate authority behind them (`authority.py`)."""
