-- The order service's tables, and a function that places an order in one round trip and one transaction, with cached
-- query plans.
--
-- It writes the same data as our service, except that native indexes replace our index records, which is cheaper. Stock
-- is updated last, because its rows stay locked until the commit is on disk.

CREATE TABLE product (
    sku text PRIMARY KEY, name text NOT NULL, price bigint NOT NULL, currency text NOT NULL, version bigint NOT NULL
);
-- A low fill factor allows HOT updates, which leave the index untouched.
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
CREATE INDEX orders_by_user ON orders (user_id, created_ms DESC);
CREATE INDEX orders_by_state ON orders (state, created_ms DESC);
CREATE TABLE order_event (
    order_id bigint, number int, name text NOT NULL, actor bigint NOT NULL, at_ms bigint NOT NULL,
    PRIMARY KEY (order_id, number)
);
-- `payment` is the payment attempt to settle, or 0 for the order's expiry job. Webhooks can add further jobs for the
-- same payment.
CREATE TABLE job (due_ms bigint NOT NULL, order_id bigint NOT NULL, payment int NOT NULL, claims int DEFAULT 0);
CREATE INDEX jobs_by_time ON job (due_ms, order_id, payment);
-- States: started, waiting (for the customer or the bank), captured, failed. The fill factor leaves room for one update
-- per row.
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

-- Place an order. If a token is given, also store the payment intent and its job.
--
-- Returns no row on success, or the stored response if the scope has already been used. Raises P0001 with the message
-- `products_changed` or `insufficient_stock`, and the SKU as the detail.
CREATE FUNCTION place_order(
    p_scope text, p_fingerprint text, p_location text, p_body text,
    p_id bigint, p_number text, p_user bigint, p_currency text, p_lines json, p_total bigint,
    skus text[], quantities bigint[], versions bigint[], at_ms bigint, expires_ms bigint,
    p_ship_to bytea, p_token text
) RETURNS TABLE (stored_fingerprint text, stored_status int, stored_location text, stored_body text)
LANGUAGE plpgsql AS $$
BEGIN
    INSERT INTO idempotency VALUES (p_scope, p_fingerprint, 201, p_location, p_body, at_ms)
        ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        RETURN QUERY SELECT fingerprint, status, location, body FROM idempotency WHERE scope = p_scope;
        RETURN;
    END IF;
    -- No lock is needed, because the order can be serialised before a concurrent price change.
    FOR i IN 1 .. cardinality(skus) LOOP
        PERFORM FROM product WHERE sku = skus[i] AND version = versions[i];
        IF NOT FOUND THEN
            RAISE EXCEPTION 'products_changed' USING DETAIL = skus[i];
        END IF;
    END LOOP;
    INSERT INTO orders VALUES (
        p_id, p_number, p_user, 'pending_payment', p_currency, p_lines, p_total, at_ms, expires_ms, p_ship_to,
        1 + (p_token IS NOT NULL)::int
    );
    INSERT INTO order_event VALUES (p_id, 1, 'placed', p_user, at_ms);
    INSERT INTO job VALUES (expires_ms, p_id, 0);
    IF p_token IS NOT NULL THEN
        INSERT INTO payment VALUES (p_id, 1, 'started', p_token, at_ms);
        INSERT INTO order_event VALUES (p_id, 2, 'payment.started', p_user, at_ms);
        INSERT INTO job VALUES (at_ms, p_id, 1);
    END IF;
    -- The caller sorts the SKUs, so concurrent orders cannot deadlock.
    FOR i IN 1 .. cardinality(skus) LOOP
        UPDATE stock SET on_hand = on_hand - quantities[i], reserved = reserved + quantities[i]
            WHERE sku = skus[i] AND on_hand >= quantities[i];
        IF NOT FOUND THEN
            RAISE EXCEPTION 'insufficient_stock' USING DETAIL = skus[i];
        END IF;
    END LOOP;
END
$$;
