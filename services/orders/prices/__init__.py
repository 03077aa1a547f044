"""The price of an order: the calculation, the tables of tax and shipping, and coupons."""
