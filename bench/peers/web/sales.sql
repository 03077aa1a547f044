-- What `python -m bench sale` adds to `orders.sql`: payments and their jobs. On the way of a normal sale, each function
-- takes a batch. So a statement, a commit and the lock of a stock row are paid for once for many sales.
--
-- Every function locks the stock last, and in the order of the skus. So no two of them can block each other there.

-- The history is also the outbox. Another service reads it in the order of `written_by`, up to the oldest transaction
-- that still runs. A BRIN index costs nearly nothing for that.
ALTER TABLE order_event ADD written_by bigint NOT NULL DEFAULT txid_current();
CREATE INDEX events_as_written ON order_event USING brin (written_by);
-- Each poll passes the index entries of the jobs that have ended. So they are removed early, however large the table.
ALTER TABLE job SET (
    autovacuum_vacuum_scale_factor = 0, autovacuum_vacuum_threshold = 5000, autovacuum_vacuum_cost_delay = 0,
    vacuum_index_cleanup = on
);

-- The arguments of `place_order`.
CREATE TYPE new_order AS (
    scope text, fingerprint text, location text, body text, id bigint, number text, user_id bigint, currency text,
    lines json, total bigint, skus text[], quantities bigint[], versions bigint[], at_ms bigint, expires_ms bigint,
    ship_to bytea, token text
);

-- Does for all orders what `place_order` does for one. If any of them is not a plain new order (a key or an id that was
-- used, a changed product, too little stock), it raises. Then the caller uses `place_order` for each.
CREATE FUNCTION place_orders(batch new_order[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    wanted text[];
    units bigint[];
    are_unchanged bool;
BEGIN
    SELECT array_agg(sku), array_agg(quantity), bool_and(oldest IS NOT DISTINCT FROM version)
        INTO wanted, units, are_unchanged
        FROM (
            SELECT line.sku, sum(line.quantity) AS quantity, min(line.version) AS oldest
            FROM unnest(batch) o, unnest(o.skus, o.quantities, o.versions) line (sku, quantity, version) GROUP BY 1
        ) demand LEFT JOIN product USING (sku);
    IF NOT are_unchanged THEN
        RAISE EXCEPTION 'products_changed';
    END IF;
    WITH o AS (
        SELECT * FROM unnest(batch)
    ), answers AS (
        INSERT INTO idempotency SELECT scope, fingerprint, 201, location, body, at_ms FROM o
    ), placed AS (
        INSERT INTO orders SELECT
            id, number, user_id, 'pending_payment', currency, lines, total, at_ms, expires_ms, ship_to,
            1 + (token IS NOT NULL)::int
        FROM o
    ), intents AS (
        INSERT INTO payment SELECT id, 1, 'started', token, at_ms FROM o WHERE token IS NOT NULL
    ), history AS (
        INSERT INTO order_event SELECT id, 1, 'placed', user_id, at_ms FROM o
        UNION ALL SELECT id, 2, 'payment.started', user_id, at_ms FROM o WHERE token IS NOT NULL
    )
    INSERT INTO job SELECT expires_ms, id, 0 FROM o UNION ALL SELECT at_ms, id, 1 FROM o WHERE token IS NOT NULL;
    PERFORM FROM stock WHERE sku = ANY(wanted) ORDER BY sku FOR NO KEY UPDATE;
    UPDATE stock SET on_hand = on_hand - quantity, reserved = reserved + quantity
        FROM unnest(wanted, units) demand (sku, quantity) WHERE stock.sku = demand.sku;
END
$$;

CREATE TYPE new_payment AS (scope text, fingerprint text, order_id bigint, user_id bigint, token text, at_ms bigint);

-- Stores the intents to pay orders that were placed before. Returns one response for each, in their order. A refusal is
-- remembered like any other response.
CREATE FUNCTION pay_orders(batch new_payment[])
RETURNS TABLE (found_fingerprint text, found_status int, found_location text, found_body text, is_replay bool)
LANGUAGE plpgsql AS $$
DECLARE
    one new_payment;
    owed record;
    last record;
    code text;
BEGIN
    -- Copies of a request name the same order. So the second one waits here, and then finds the response of the first.
    PERFORM FROM orders WHERE id = ANY(ARRAY(SELECT order_id FROM unnest(batch))) ORDER BY id FOR NO KEY UPDATE;
    FOREACH one IN ARRAY batch LOOP
        RETURN QUERY SELECT fingerprint, status, location, body, true FROM idempotency WHERE scope = one.scope;
        CONTINUE WHEN FOUND;
        SELECT state, total, currency, events, expires_ms INTO owed FROM orders
            WHERE id = one.order_id AND user_id = one.user_id;
        SELECT attempt, state INTO last FROM payment WHERE order_id = one.order_id ORDER BY attempt DESC LIMIT 1;
        code := CASE
            WHEN owed.state IS NULL THEN 'not_found'
            WHEN owed.state <> 'pending_payment' OR owed.expires_ms <= one.at_ms THEN 'order_state'
            WHEN last.state <> 'failed' THEN 'payment_in_progress'
        END;
        IF code IS NULL THEN
            last.attempt := coalesce(last.attempt, 0) + 1;
            INSERT INTO payment VALUES (one.order_id, last.attempt, 'started', one.token, one.at_ms);
            INSERT INTO job VALUES (one.at_ms, one.order_id, last.attempt);
            INSERT INTO order_event VALUES (one.order_id, owed.events + 1, 'payment.started', one.user_id, one.at_ms);
            UPDATE orders SET events = events + 1 WHERE id = one.order_id;
            found_status := 201;
            found_location := format('/v1/orders/%s/payments/%s', one.order_id, last.attempt);
            found_body := format(
                '{"order_id":%s,"attempt":%s,"state":"created","amount":%s,"currency":"%s"}',
                one.order_id, last.attempt, owed.total, owed.currency
            );
        ELSE
            found_status := CASE code WHEN 'not_found' THEN 404 ELSE 409 END;
            found_location := '';
            found_body := format('{"type":"/problems/%1$s","status":%2$s,"code":"%1$s"}', code, found_status);
        END IF;
        found_fingerprint := one.fingerprint;
        is_replay := false;
        INSERT INTO idempotency
            VALUES (one.scope, one.fingerprint, found_status, found_location, found_body, one.at_ms);
        RETURN NEXT;
    END LOOP;
END
$$;

-- Claims jobs that are due: it moves them into the future, further with each claim. So they come again if the worker
-- dies or the provider does not respond. The new `due_ms` is the fencing token of the result.
CREATE FUNCTION claim_jobs(now_ms bigint, claim_ms bigint, most int) RETURNS TABLE (
    due_ms bigint, order_id bigint, payment int, state text, token text, number text, total bigint, currency text,
    expires_ms bigint
) LANGUAGE plpgsql AS $$
#variable_conflict use_column
BEGIN
    -- A claim need not be durable. If it is lost, the provider gets the same key again.
    SET LOCAL synchronous_commit = off;
    RETURN QUERY WITH claimed AS (
        UPDATE job SET due_ms = now_ms + (claim_ms << least(claims, 7)), claims = claims + 1
        WHERE ctid = ANY(ARRAY(
            SELECT ctid FROM job WHERE due_ms <= now_ms ORDER BY due_ms LIMIT most FOR UPDATE SKIP LOCKED
        ))
        RETURNING due_ms, order_id, payment
    )
    SELECT c.due_ms, c.order_id, c.payment, p.state, p.token, o.number, o.total, o.currency, o.expires_ms
        FROM claimed c JOIN orders o ON o.id = c.order_id
        LEFT JOIN payment p ON (p.order_id, p.attempt) = (c.order_id, c.payment);
END
$$;

-- Takes the units of these orders out of `reserved`. They are allocated if the orders are paid, otherwise on hand.
CREATE FUNCTION release_stock(of_orders json[], are_paid bool) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    held text[];
    units bigint[];
BEGIN
    SELECT array_agg(sku), array_agg(quantity) INTO held, units FROM (
        SELECT sku, sum(quantity) AS quantity
        FROM unnest(of_orders) lines, json_to_recordset(lines) line (sku text, quantity bigint) GROUP BY sku
    ) sums;
    PERFORM FROM stock WHERE sku = ANY(held) ORDER BY sku FOR NO KEY UPDATE;
    UPDATE stock SET
        reserved = reserved - quantity, allocated = allocated + quantity * are_paid::int,
        on_hand = on_hand + quantity * (NOT are_paid)::int
    FROM unnest(held, units) sums (sku, quantity) WHERE stock.sku = sums.sku;
END
$$;

CREATE TYPE payment_result AS (due_ms bigint, order_id bigint, payment int, state text, charge text);

-- Stores what the provider has said, and ends the jobs. A result counts only if its job was not claimed again, and if
-- its payment has not ended. A payment that still waits gets a new job for `again_ms`.
CREATE FUNCTION finish_payments(batch payment_result[], now_ms bigint, again_ms bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    paid json[];
BEGIN
    WITH ended AS (
        DELETE FROM job j USING unnest(batch) r
        WHERE (j.due_ms, j.order_id, j.payment) = (r.due_ms, r.order_id, r.payment) RETURNING r.*
    ), again AS (
        INSERT INTO job SELECT DISTINCT again_ms, order_id, payment FROM ended WHERE state = 'waiting'
    ), changed AS (
        UPDATE payment p SET state = r.state, charge = r.charge, at_ms = now_ms FROM ended r
        WHERE (p.order_id, p.attempt) = (r.order_id, r.payment) AND p.state IN ('started', 'waiting')
            AND p.state <> r.state
        RETURNING p.order_id, p.state, p.state = 'captured' AS is_paid
    ), told AS (
        UPDATE orders o SET
            state = CASE WHEN is_paid THEN 'confirmed' ELSE o.state END, events = events + 1 + is_paid::int
        FROM changed c WHERE o.id = c.order_id RETURNING o.id, o.events, o.expires_ms, o.lines, c.state, is_paid
    ), history AS (
        INSERT INTO order_event SELECT id, events - is_paid::int, 'payment.' || state, 0, now_ms FROM told
        UNION ALL SELECT id, events, 'confirmed', 0, now_ms FROM told WHERE is_paid
    ), no_expiry AS (
        DELETE FROM job j USING told WHERE is_paid AND (j.due_ms, j.order_id, j.payment) = (expires_ms, id, 0)
    )
    SELECT array_agg(lines) INTO paid FROM told WHERE is_paid;
    PERFORM release_stock(paid, true);
END
$$;

-- Lets an unpaid order expire. While a payment of it is open, nothing happens, and the claimed job comes again.
CREATE FUNCTION expire_order(job_due_ms bigint, of_id bigint, now_ms bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    expired orders;
BEGIN
    PERFORM FROM orders WHERE id = of_id FOR NO KEY UPDATE;
    IF EXISTS (SELECT FROM payment WHERE order_id = of_id AND state IN ('started', 'waiting')) THEN
        RETURN;
    END IF;
    DELETE FROM job WHERE (due_ms, order_id, payment) = (job_due_ms, of_id, 0);
    UPDATE orders SET state = 'expired', events = events + 1 WHERE id = of_id AND state = 'pending_payment'
        RETURNING * INTO expired;
    IF FOUND THEN
        INSERT INTO order_event VALUES (of_id, expired.events, 'expired', 0, now_ms);
        PERFORM release_stock(ARRAY[expired.lines], false);
    END IF;
END
$$;
