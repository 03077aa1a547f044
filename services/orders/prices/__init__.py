"""What an order costs: the calculation, the tables of tax and shipping, and coupons."""
