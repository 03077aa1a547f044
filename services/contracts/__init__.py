"""The types that more than one service needs: bodies, states, addresses, currencies. Nothing here reads a store."""
