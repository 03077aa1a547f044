-- Extends `orders.sql` with payments and their jobs. The functions on the path of a normal sale take batches, which
-- amortises statements, commits and stock locks.
--
-- Every function locks stock rows last and in SKU order, to avoid deadlocks.

-- The event history doubles as the outbox. Consumers read it in `written_by` order, up to the oldest running
-- transaction, for which a BRIN index is nearly free.
ALTER TABLE order_event ADD written_by bigint NOT NULL DEFAULT txid_current();
CREATE INDEX events_by_transaction ON order_event USING brin (written_by);
-- Every poll scans the dead index entries of finished jobs, so vacuum early, regardless of the table's size.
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

-- The batch version of `place_order`. It raises on a duplicate key or id, a changed product or insufficient stock, in
-- which case the caller falls back to `place_order` for each order.
CREATE FUNCTION place_orders(batch new_order[]) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    batch_skus text[];
    units bigint[];
    are_unchanged bool;
BEGIN
    SELECT array_agg(sku), array_agg(quantity), bool_and(oldest IS NOT DISTINCT FROM version)
        INTO batch_skus, units, are_unchanged
        FROM (
            SELECT line.sku, sum(line.quantity) AS quantity, min(line.version) AS oldest
            FROM unnest(batch) o, unnest(o.skus, o.quantities, o.versions) line (sku, quantity, version) GROUP BY 1
        ) demand LEFT JOIN product USING (sku);
    IF NOT are_unchanged THEN
        RAISE EXCEPTION 'products_changed';
    END IF;
    WITH o AS (
        SELECT * FROM unnest(batch)
    ), responses AS (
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
    PERFORM FROM stock WHERE sku = ANY(batch_skus) ORDER BY sku FOR NO KEY UPDATE;
    UPDATE stock SET on_hand = on_hand - quantity, reserved = reserved + quantity
        FROM unnest(batch_skus, units) demand (sku, quantity) WHERE stock.sku = demand.sku;
END
$$;

CREATE TYPE new_payment AS (scope text, fingerprint text, order_id bigint, user_id bigint, token text, at_ms bigint);

-- Store payment intents for existing orders, and return one response per request, in order. Rejections are also stored
-- for replay.
CREATE FUNCTION pay_orders(batch new_payment[])
RETURNS TABLE (stored_fingerprint text, stored_status int, stored_location text, stored_body text, is_replay bool)
LANGUAGE plpgsql AS $$
DECLARE
    request new_payment;
    order_row record;
    last record;
    code text;
BEGIN
    -- A duplicate request waits for this lock, and then finds the original's stored response.
    PERFORM FROM orders WHERE id = ANY(ARRAY(SELECT order_id FROM unnest(batch))) ORDER BY id FOR NO KEY UPDATE;
    FOREACH request IN ARRAY batch LOOP
        RETURN QUERY SELECT fingerprint, status, location, body, true FROM idempotency WHERE scope = request.scope;
        CONTINUE WHEN FOUND;
        SELECT state, total, currency, events, expires_ms INTO order_row FROM orders
            WHERE id = request.order_id AND user_id = request.user_id;
        SELECT attempt, state INTO last FROM payment WHERE order_id = request.order_id ORDER BY attempt DESC LIMIT 1;
        code := CASE
            WHEN order_row.state IS NULL THEN 'not_found'
            WHEN order_row.state <> 'pending_payment' OR order_row.expires_ms <= request.at_ms THEN 'order_state'
            WHEN last.state <> 'failed' THEN 'payment_in_progress'
        END;
        IF code IS NULL THEN
            last.attempt := coalesce(last.attempt, 0) + 1;
            INSERT INTO payment VALUES (request.order_id, last.attempt, 'started', request.token, request.at_ms);
            INSERT INTO job VALUES (request.at_ms, request.order_id, last.attempt);
            INSERT INTO order_event VALUES (request.order_id, order_row.events + 1, 'payment.started', request.user_id, request.at_ms);
            UPDATE orders SET events = events + 1 WHERE id = request.order_id;
            stored_status := 201;
            stored_location := format('/v1/orders/%s/payments/%s', request.order_id, last.attempt);
            stored_body := format(
                '{"order_id":%s,"attempt":%s,"state":"created","amount":%s,"currency":"%s"}',
                request.order_id, last.attempt, order_row.total, order_row.currency
            );
        ELSE
            stored_status := CASE code WHEN 'not_found' THEN 404 ELSE 409 END;
            stored_location := '';
            stored_body := format('{"type":"/problems/%1$s","status":%2$s,"code":"%1$s"}', code, stored_status);
        END IF;
        stored_fingerprint := request.fingerprint;
        is_replay := false;
        INSERT INTO idempotency
            VALUES (request.scope, request.fingerprint, stored_status, stored_location, stored_body, request.at_ms);
        RETURN NEXT;
    END LOOP;
END
$$;

-- Claim due jobs by postponing them with exponential backoff, so that they are retried if the worker dies or the
-- provider does not respond. The new `due_ms` is the fencing token for the result.
CREATE FUNCTION claim_jobs(now_ms bigint, claim_ms bigint, jobs_max int) RETURNS TABLE (
    due_ms bigint, order_id bigint, payment int, state text, token text, number text, total bigint, currency text,
    expires_ms bigint
) LANGUAGE plpgsql AS $$
#variable_conflict use_column
BEGIN
    -- Claims need not be durable, because a repeated job sends the same idempotency key.
    SET LOCAL synchronous_commit = off;
    RETURN QUERY WITH claimed AS (
        UPDATE job SET due_ms = now_ms + (claim_ms << least(claims, 7)), claims = claims + 1
        WHERE ctid = ANY(ARRAY(
            SELECT ctid FROM job WHERE due_ms <= now_ms ORDER BY due_ms LIMIT jobs_max FOR UPDATE SKIP LOCKED
        ))
        RETURNING due_ms, order_id, payment
    )
    SELECT c.due_ms, c.order_id, c.payment, p.state, p.token, o.number, o.total, o.currency, o.expires_ms
        FROM claimed c JOIN orders o ON o.id = c.order_id
        LEFT JOIN payment p ON (p.order_id, p.attempt) = (c.order_id, c.payment);
END
$$;

-- Release the reserved units of these orders: to `allocated` if they are paid, otherwise to `on_hand`.
CREATE FUNCTION release_stock(order_lines json[], are_paid bool) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    reserved_skus text[];
    units bigint[];
BEGIN
    SELECT array_agg(sku), array_agg(quantity) INTO reserved_skus, units FROM (
        SELECT sku, sum(quantity) AS quantity
        FROM unnest(order_lines) lines, json_to_recordset(lines) line (sku text, quantity bigint) GROUP BY sku
    ) sums;
    PERFORM FROM stock WHERE sku = ANY(reserved_skus) ORDER BY sku FOR NO KEY UPDATE;
    UPDATE stock SET
        reserved = reserved - quantity, allocated = allocated + quantity * are_paid::int,
        on_hand = on_hand + quantity * (NOT are_paid)::int
    FROM unnest(reserved_skus, units) sums (sku, quantity) WHERE stock.sku = sums.sku;
END
$$;

CREATE TYPE payment_result AS (due_ms bigint, order_id bigint, payment int, state text, charge text);

-- Store the provider's results and delete their jobs. A result is ignored if its job has been reclaimed or its payment
-- is already final. A payment that is still waiting gets a new job at `recheck_ms`.
CREATE FUNCTION finish_payments(batch payment_result[], now_ms bigint, recheck_ms bigint) RETURNS void
LANGUAGE plpgsql AS $$
DECLARE
    paid json[];
BEGIN
    WITH ended AS (
        DELETE FROM job j USING unnest(batch) r
        WHERE (j.due_ms, j.order_id, j.payment) = (r.due_ms, r.order_id, r.payment) RETURNING r.*
    ), rescheduled AS (
        INSERT INTO job SELECT DISTINCT recheck_ms, order_id, payment FROM ended WHERE state = 'waiting'
    ), changed AS (
        UPDATE payment p SET state = r.state, charge = r.charge, at_ms = now_ms FROM ended r
        WHERE (p.order_id, p.attempt) = (r.order_id, r.payment) AND p.state IN ('started', 'waiting')
            AND p.state <> r.state
        RETURNING p.order_id, p.state, p.state = 'captured' AS is_paid
    ), updated_orders AS (
        UPDATE orders o SET
            state = CASE WHEN is_paid THEN 'confirmed' ELSE o.state END, events = events + 1 + is_paid::int
        FROM changed c WHERE o.id = c.order_id RETURNING o.id, o.events, o.expires_ms, o.lines, c.state, is_paid
    ), history AS (
        INSERT INTO order_event SELECT id, events - is_paid::int, 'payment.' || state, 0, now_ms FROM updated_orders
        UNION ALL SELECT id, events, 'confirmed', 0, now_ms FROM updated_orders WHERE is_paid
    ), no_expiry AS (
        DELETE FROM job j USING updated_orders WHERE is_paid AND (j.due_ms, j.order_id, j.payment) = (expires_ms, id, 0)
    )
    SELECT array_agg(lines) INTO paid FROM updated_orders WHERE is_paid;
    PERFORM release_stock(paid, true);
END
$$;

-- Expire an unpaid order. If a payment is still open, do nothing, so that the claimed job is retried later.
CREATE FUNCTION expire_order(job_due_ms bigint, p_id bigint, now_ms bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    expired orders;
BEGIN
    PERFORM FROM orders WHERE id = p_id FOR NO KEY UPDATE;
    IF EXISTS (SELECT FROM payment WHERE order_id = p_id AND state IN ('started', 'waiting')) THEN
        RETURN;
    END IF;
    DELETE FROM job WHERE (due_ms, order_id, payment) = (job_due_ms, p_id, 0);
    UPDATE orders SET state = 'expired', events = events + 1 WHERE id = p_id AND state = 'pending_payment'
        RETURNING * INTO expired;
    IF FOUND THEN
        INSERT INTO order_event VALUES (p_id, expired.events, 'expired', 0, now_ms);
        PERFORM release_stock(ARRAY[expired.lines], false);
    END IF;
END
$$;
