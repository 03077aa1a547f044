-- The tables of the order service, and a function that places an order. So an order is one round trip and one
-- transaction, and the session keeps the query plans.
--
-- The function writes the same data as our service. Ours keeps some records as indexes (a user's orders, orders by
-- state). PostgreSQL uses real indexes for them, which cost less. The stock is taken last, because its row is locked
-- until the commit is on disk. All other work is done before, without this lock.

CREATE TABLE product (
    sku text PRIMARY KEY, name text NOT NULL, price bigint NOT NULL, currency text NOT NULL, version bigint NOT NULL
);
-- Most of each page stays free. So new versions of a row fit into its page, and no index must change.
CREATE TABLE stock (
    sku text PRIMARY KEY REFERENCES product, on_hand bigint NOT NULL CHECK (on_hand >= 0), reserved bigint NOT NULL,
    allocated bigint NOT NULL DEFAULT 0
) WITH (fillfactor = 10);
-- `ship_to` is encrypted. `events` is the number of the order's last event.
CREATE TABLE orders (
    id bigint PRIMARY KEY, number text NOT NULL, user_id bigint NOT NULL, state text NOT NULL, currency text NOT NULL,
    lines json NOT NULL, total bigint NOT NULL, created_ms bigint NOT NULL, expires_ms bigint NOT NULL, ship_to bytea,
    events int NOT NULL
);
CREATE INDEX orders_of_user ON orders (user_id, created_ms DESC);
CREATE INDEX orders_in_state ON orders (state, created_ms DESC);
CREATE TABLE order_event (
    order_id bigint, number int, name text NOT NULL, actor bigint NOT NULL, at_ms bigint NOT NULL,
    PRIMARY KEY (order_id, number)
);
-- `payment` is the attempt of the payment that the job settles, or 0 for the job that lets the order expire.
-- A payment has several jobs if webhooks ask for it.
CREATE TABLE job (due_ms bigint NOT NULL, order_id bigint NOT NULL, payment int NOT NULL, claims int DEFAULT 0);
CREATE INDEX jobs_by_time ON job (due_ms, order_id, payment);
-- States: started, waiting (for the customer or the bank), captured, failed. Half of each page stays free for the
-- second version of each row.
CREATE TABLE payment (
    order_id bigint, attempt int, state text NOT NULL, token text NOT NULL, at_ms bigint NOT NULL, charge text,
    PRIMARY KEY (order_id, attempt)
) WITH (fillfactor = 50);
CREATE TABLE idempotency (
    scope text PRIMARY KEY, fingerprint text NOT NULL, status int NOT NULL, location text NOT NULL, body text NOT NULL,
    created_ms bigint NOT NULL
);
CREATE TABLE signing_key (kid text PRIMARY KEY, public bytea NOT NULL);
CREATE TABLE ended_session (id text PRIMARY KEY, ended_ms bigint NOT NULL);

-- With a token, the intent to pay and its job are stored too.
-- `found` is NULL if the order was placed. Otherwise it is the earlier response for this scope. An exception undoes
-- everything: P0001 with the message `products_changed`, or `insufficient_stock` with the sku as the detail.
CREATE FUNCTION place_order(
    of_scope text, of_fingerprint text, of_location text, of_body text,
    of_id bigint, of_number text, of_user bigint, of_currency text, of_lines json, of_total bigint,
    skus text[], quantities bigint[], versions bigint[], at_ms bigint, expires_ms bigint,
    of_ship_to bytea, of_token text
) RETURNS TABLE (found_fingerprint text, found_status int, found_location text, found_body text)
LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO idempotency VALUES (of_scope, of_fingerprint, 201, of_location, of_body, at_ms)
        ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        RETURN QUERY SELECT fingerprint, status, location, body FROM idempotency WHERE scope = of_scope;
        RETURN;
    END IF;
    -- No lock is needed: if a price changes at this moment, the order counts as placed before the change.
    FOR turn IN 1 .. cardinality(skus) LOOP
        PERFORM FROM product WHERE sku = skus[turn] AND version = versions[turn];
        IF NOT FOUND THEN
            RAISE EXCEPTION 'products_changed' USING DETAIL = skus[turn];
        END IF;
    END LOOP;
    INSERT INTO orders VALUES (
        of_id, of_number, of_user, 'pending_payment', of_currency, of_lines, of_total, at_ms, expires_ms, of_ship_to,
        1 + (of_token IS NOT NULL)::int
    );
    INSERT INTO order_event VALUES (of_id, 1, 'placed', of_user, at_ms);
    INSERT INTO job VALUES (expires_ms, of_id, 0);
    IF of_token IS NOT NULL THEN
        INSERT INTO payment VALUES (of_id, 1, 'started', of_token, at_ms);
        INSERT INTO order_event VALUES (of_id, 2, 'payment.started', of_user, at_ms);
        INSERT INTO job VALUES (at_ms, of_id, 1);
    END IF;
    -- Take them in the order of their skus, in which the caller passes them. So two orders cannot block each other.
    FOR turn IN 1 .. cardinality(skus) LOOP
        UPDATE stock SET on_hand = on_hand - quantities[turn], reserved = reserved + quantities[turn]
            WHERE sku = skus[turn] AND on_hand >= quantities[turn];
        IF NOT FOUND THEN
            RAISE EXCEPTION 'insufficient_stock' USING DETAIL = skus[turn];
        END IF;
    END LOOP;
END
$$;
