"""Maps each attack in docs/operate/security.md to the tests that attempt it.

To add an attack, write a test, list it here, and add a row with the goal and the defence to that page.
"""

from __future__ import annotations

import re
from typing import Final

from msgspec import Struct

from bench.rig.environment import ROOT

PAGE: Final = ROOT / "docs/operate/security.md"
_ROW: Final = re.compile(r"^\| (.+?) \| (.+?) \| `([\w-]+)` \|$", re.MULTILINE)

# pytest node ids, relative to `tests/`. Each test belongs to only one attack.
TESTS: Final[dict[str, tuple[str, ...]]] = {
    # on the network
    "eavesdrop": (
        "campaigns/security/test_running_nodes.py::test_captured_traffic_cannot_be_read_or_replayed",
        "kvstore/system/tls/test_tls.py::test_data_arrives_intact_and_is_encrypted_on_the_wire",
    ),
    "tamper": ("kvstore/system/tls/test_tls.py::test_tampered_data_closes_the_connection",),
    "stranger": (
        "campaigns/security/test_running_nodes.py::test_unauthenticated_clients_cannot_read_or_write",
        "kvstore/server/listeners/test_certificate.py::test_tls_failures_raise_specific_error_codes",
    ),
    "false-node": ("kvstore/raft/wire/test_transport_certificates.py::test_node_cannot_impersonate_another",),
    "wrong-purpose": (
        "kvstore/system/tls/test_trust.py::test_client_port_accepts_only_client_certificates",
        "kvstore/system/tls/test_trust.py::test_client_does_not_accept_a_server_certificate_as_a_node",
        "kvstore/system/tls/test_trust.py::test_address_in_a_node_certificate_is_not_a_node_name",
    ),
    "false-sender": ("kvstore/server/listeners/test_relay.py::test_peer_port_cannot_be_used_to_bypass_access_keys",),
    "flood": (
        "campaigns/security/test_running_nodes.py::test_connection_flood_does_not_lock_out_clients_or_peers",
        "kvstore/system/tls/test_tls.py::test_stalled_handshakes_are_limited_in_number_and_duration",
        "kvstore/server/listeners/test_native.py::test_connections_without_hello_are_evicted_at_limit",
        "kvstore/raft/wire/test_transport.py::test_unauthenticated_connections_are_bounded",
        "kvstore/raft/wire/test_transport.py::test_silent_connections_are_evicted_for_member",
        "campaigns/security/test_running_nodes.py::test_idle_tls_connections_do_not_lock_out_peers",
        "kvstore/raft/test_components.py::test_number_of_unknown_peers_is_bounded",
    ),
    "used-up-pools": (
        "kvstore/test_shares.py",
        "kvstore/server/listeners/test_relay.py::test_access_key_is_limited_to_its_share_of_stream",
    ),
    "costly-key": ("kvstore/test_time_shares.py",),
    "gateway-login": (
        "kvstore/cli/test_redis.py::test_gateway_lends_its_key_only_on_request",
        "kvstore/cli/test_redis.py::test_gateway_that_serves_tls_requires_a_password",
        "kvstore/cli/test_redis.py::test_gateway_does_not_lend_its_client_certificate",
    ),
    "endless-script": ("kvstore/redis/gateway/scripts/test_sandbox.py",),
    "greedy-redis-client": (
        "kvstore/redis/gateway/test_shares.py::test_unauthenticated_clients_get_minimal_memory",
        "kvstore/redis/gateway/test_shares.py::test_command_with_many_large_arguments_is_rejected_early",
        "kvstore/redis/gateway/test_shares.py::test_each_access_key_gets_a_share_of_memory",
        "kvstore/redis/gateway/test_shares.py::test_each_access_key_gets_a_share_of_connections",
        "kvstore/redis/gateway/test_shares.py::test_pattern_matching_cost_is_bounded",
    ),
    "false-script": (
        "kvstore/redis/gateway/test_shares.py::test_key_without_permissions_cannot_run_scripts",
        "kvstore/redis/gateway/test_shares.py::test_stored_script_with_mismatched_sha_does_not_run",
    ),
    "curious-redis-client": ("kvstore/redis/gateway/test_declared_permissions.py",),
    "filled-log": ("kvstore/server/writes/test_admission_control.py",),
    "stalled-clients": (
        "services/pages/serving/test_stalled_clients.py",
        "repository/test_nginx_curves.py",
        "repository/test_proxies.py::test_slow_clients_stay_out_of_the_pool",
        "repository/test_proxies.py::test_http2_is_off_because_its_streams_would_evade_the_connection_limit",
        "repository/test_proxies.py::test_deadline_ends_unsent_bodies_but_not_slow_responses",
        "repository/test_proxies.py::test_requests_per_address_are_limited_on_every_path",
    ),
    "stalled-uploads": (
        "repository/test_proxies.py::test_large_bodies_are_accepted_only_on_upload_paths",
        "repository/test_proxies.py::test_stalled_uploads_are_limited_per_address_and_in_total",
    ),
    "crowding-out": (
        "services/shared/http/test_admission.py::test_flooding_address_is_deprioritised",
        "services/pages/serving/test_waiting_room.py::test_rate_limit_counts_only_uncached_requests",
    ),
    "front-door-flood": ("services/pages/serving/test_floods.py",),
    "costly-flood": (
        "services/shared/http/test_time_shares.py",
        "services/pages/serving/test_throttling.py",
        "services/pages/serving/test_costly_floods.py",
    ),
    "unpaid-priority": (
        "services/shared/http/test_admission.py::test_unpaid_orders_from_one_address_share_its_priority_budget",
    ),
    "costly-cookies": ("services/pages/visitor/test_cookie_costs.py",),
    "skipped-admission": (
        "services/pages/serving/test_admission_control.py",
        "services/pages/serving/test_cache.py::test_requests_waiting_for_a_render_do_not_block_orders",
    ),
    "false-pages": (
        "services/shared/http/test_admission.py::test_storefront_marker_is_ignored_behind_a_proxy",
        "services/pages/serving/test_queue.py::test_only_the_storefront_may_report",
    ),
    "many-locales": ("services/pages/presentation/test_reader.py::test_number_of_locales_clients_can_load_is_bounded",),
    "queue-jumping": (
        "services/pages/serving/test_queue.py::test_forged_or_expired_ticket_goes_to_the_back",
        "services/pages/serving/test_waiting_room.py::test_priority_covers_only_the_admitted_items",
        "services/pages/serving/test_queue.py::test_api_orders_take_their_turn",
    ),
    "ticket-reuse": (
        "services/pages/serving/test_queue.py::test_copies_of_a_ticket_admit_one_order_across_processes",
        "services/pages/serving/test_floods.py::test_guests_can_buy_during_ticket_reuse",
    ),
    "ticket-hoarding": (
        "services/pages/serving/test_queue.py::test_one_address_cannot_hoard_tickets_or_close_a_queue",
        "services/pages/serving/test_floods.py::test_guests_can_buy_during_ticket_hoarding",
    ),
    "waiting-form": (
        "services/pages/serving/test_waiting_room.py::test_waiting_page_never_resubmits_passwords_or_cross_site_forms",
    ),
    "slow-clients": ("services/shared/http/test_slow_clients.py",),
    "hidden-request": (
        "services/shared/http/test_hostile_requests.py::test_ambiguous_request_is_rejected_and_closes_the_connection",
    ),
    "costly-requests": (
        "services/shared/http/test_bodies.py::test_field_name_resembling_an_error_message_is_rejected_quickly",
        "services/shared/http/test_bodies.py::test_api_patterns_do_not_backtrack_catastrophically",
        "services/shared/http/test_hostile_requests.py::test_pathological_content_type_is_rejected_quickly",
        "services/users/test_users.py::test_password_strength_estimate_has_bounded_cost",
        "kvstore/protocol/test_codec.py::test_large_frame_fed_byte_by_byte_takes_linear_time",
    ),
    "unknown-keys": ("services/shared/http/test_tokens.py::test_unknown_key_ids_cause_at_most_one_fetch_per_second",),
    "endless-work": ("kvstore/test_work.py", "campaigns/costs/test_slice.py"),
    "own-root": (
        "kvstore/redis/gateway/test_permissions.py::test_custom_root_does_not_allow_writes_outside_the_prefix",
        "kvstore/redis/gateway/test_permissions.py::test_write_only_access_cannot_forge_a_key_to_read_another",
    ),
    "many-addresses": (
        "services/shared/http/test_clients.py::test_loopback_proxy_is_not_trusted_by_default",
        "services/shared/http/test_clients.py::test_client_address_skips_trusted_proxies",
        "services/shared/http/test_clients.py::test_ipv6_clients_are_rate_limited_by_network",
    ),
    "console": ("kvstore/console/test_app.py", "kvstore/console/test_pages.py"),
    "metrics": (
        "services/shared/http/test_web.py::test_metrics_are_not_served_on_the_public_port",
        "services/test_service_process.py::test_metrics_port_must_differ_from_service_port",
    ),
    "open-port": (
        "services/test_service_process.py::test_non_loopback_address_requires_insecure_flag",
        "services/shared/http/test_https.py::test_plain_http_is_served_only_on_loopback",
    ),
    # a node that is not a voter
    "no-member": (
        "campaigns/security/test_running_nodes.py::test_node_certificate_alone_does_not_grant_membership",
        "kvstore/raft/membership/test_admission.py::test_node_that_was_never_admitted_cannot_connect",
        "kvstore/raft/membership/test_admission.py::test_handshake_cannot_be_replayed_to_another_node",
    ),
    "removed-member": (
        "kvstore/raft/membership/test_admission.py::test_removed_member_cannot_connect",
        "kvstore/raft/membership/test_admission.py::test_removed_member_cannot_use_existing_connections",
    ),
    "learner-leads": ("kvstore/raft/membership/test_admission.py::test_learner_cannot_act_as_leader",),
    "last-term": (
        "kvstore/raft/membership/test_admission.py::test_malicious_voter_cannot_exhaust_terms",
        "kvstore/raft/membership/test_admission.py::test_snapshot_with_excessive_index_or_term_is_rejected",
    ),
    # a disk or a backup
    "other-users": (
        "kvstore/system/test_private.py",
        "kvstore/cli/test_certs.py::test_private_keys_are_readable_only_by_their_owner",
    ),
    "forged-token": (
        "services/shared/http/test_tokens.py::test_correctly_signed_token_with_invalid_claims_is_rejected",
        "services/shared/http/test_tokens.py::test_key_is_published_in_advance_and_signs_for_a_day",
        "services/shared/http/test_tokens.py::test_tokens_cannot_be_forged_from_public_keys",
        "services/shared/http/test_tokens.py::test_signing_keys_from_a_backup_are_invalid_after_restore",
    ),
    "stored-secrets": (
        "services/users/test_users.py::test_only_the_argon2id_hash_of_a_password_is_stored",
        "services/users/test_sessions.py::test_only_hashes_of_refresh_tokens_are_stored",
    ),
    "customer-data": (
        "services/shared/store/test_personal_data.py::test_personal_data_never_appears_in_plaintext",
        "services/shared/store/test_personal_data.py::test_record_decrypts_only_with_its_owners_key",
    ),
    "erased-customer": (
        "services/shared/store/test_personal_data.py::test_restore_does_not_resurrect_an_erased_customer",
        "services/test_between_services.py::test_events_are_redelivered_to_restored_order_service",
        "services/test_between_services.py::test_user_store_restore_revokes_sessions_and_reapplies_erasures",
    ),
    # write access to the backups
    "forged-backup": (
        "kvstore/backup/test_authentication.py::test_forged_directory_is_rejected",
        "kvstore/backup/test_authentication.py::test_base_swapped_after_its_hash_check_is_rejected",
        "services/admin/test_forged_backups.py::test_forged_step_appended_to_backup_is_rejected",
    ),
    "unsigned-backup": (
        "kvstore/backup/test_authentication.py::test_unsigned_file_requires_allow_unauthenticated",
        "kvstore/backup/test_authentication.py::test_unsigned_directory_is_rejected_and_never_signed",
    ),
    "downgraded-backup": ("services/admin/test_forged_backups.py::test_signing_shop_refuses_allow_unauthenticated",),
    "planted-backup": (
        "kvstore/backup/test_authentication.py::test_base_replaced_while_being_written_is_not_signed",
        "kvstore/backup/test_authentication.py::test_follower_does_not_write_through_symlinks",
        "kvstore/backup/test_authentication.py::test_follower_detects_directory_replaced_by_symlink",
    ),
    "planted-files": ("services/admin/test_forged_backups.py::test_only_the_newest_archive_is_restored",),
    # the author of a theme
    "linked-secret": (
        "services/pages/presentation/test_overlay.py::test_links_are_rejected_or_ignored",
        "services/pages/presentation/test_overlay.py::test_named_pipe_is_rejected",
        "services/pages/presentation/test_overlay.py::test_link_created_after_startup_is_not_served",
        "services/admin/test_root.py::test_link_in_overlay_is_neither_installed_nor_moved",
        "services/admin/test_root.py::test_move_follows_only_the_owners_links",
        "services/admin/test_backups.py::test_links_in_overlay_are_not_backed_up",
        "services/admin/test_backups.py::test_file_replaced_by_link_after_listing_is_rejected",
    ),
    "template-code": (
        "services/pages/presentation/test_overlay.py::test_page_template_cannot_access_secrets_or_files",
        "services/pages/presentation/test_overlay.py::test_email_template_cannot_execute_code",
    ),
    "root-code": (
        "services/admin/test_root.py::test_owner_code_and_settings_are_loaded_only_without_privileges",
        "services/admin/test_root.py::test_unprivileged_command_cannot_write_files_owned_by_root",
    ),
    # a stolen secret
    "old-token": ("services/users/test_sessions.py::test_order_service_rejects_token_of_an_ended_session",),
    "copied-token": ("services/users/test_sessions.py::test_refresh_token_reuse_ends_the_session",),
    "late-mail": ("services/users/test_takeovers.py::test_securing_an_account_invalidates_queued_emails",),
    "guessing": (
        "services/users/test_throttle.py::test_password_guessing_locks_out_only_the_attackers_address",
        "services/users/test_throttle.py::test_sign_ins_are_throttled_per_address_across_accounts",
        "services/users/test_throttle.py::test_concurrent_attempts_cannot_bypass_the_throttle",
    ),
    "copied-cookie": (
        "services/pages/staff/test_second_factor.py::test_password_change_invalidates_stolen_cookie",
        "services/users/test_recovery.py::test_password_change_replaces_all_sessions_with_a_new_one",
    ),
    "staff-password": (
        "services/users/test_second_factor.py::test_password_alone_grants_no_staff_permissions",
        "services/users/test_second_factor.py::test_code_guesses_are_throttled_across_ip_addresses",
        "services/users/test_second_factor.py::test_slow_guesses_are_reported_even_if_notice_quota_is_exhausted",
        "services/users/test_second_factor.py::test_enrolment_is_reported_even_if_notice_quota_is_exhausted",
        "services/users/test_second_factor.py::test_enrolling_a_new_device_requires_an_existing_code",
    ),
    "seen-code": (
        "services/users/test_second_factor.py::test_no_code_is_accepted_twice",
        "services/users/test_second_factor.py::test_restore_does_not_revive_used_recovery_codes",
    ),
    "staff-mailbox": ("services/users/test_second_factor.py::test_password_reset_does_not_bypass_the_second_factor",),
    "admin-session": (
        "services/users/test_second_factor.py::test_role_change_requires_the_admins_password",
        "services/users/test_second_factor.py::test_only_another_admin_or_the_operator_can_reset_second_factor",
        "services/users/test_second_factor.py::test_staff_session_lifetime_cannot_be_extended",
    ),
    "lasting-access": (
        "services/test_persistent_access.py::test_stolen_session_cannot_create_persistent_access",
        "services/pages/staff/test_api_keys.py::test_creating_key_requires_recent_sign_in_and_preserves_form",
    ),
    "known-secret": ("services/shared/test_secrets.py",),
    "ended-secret": (
        "kvstore/server/access/test_access.py::test_revoking_permissions_ends_watches_and_connections",
        "kvstore/server/access/test_access.py::test_secret_can_be_rotated_without_downtime",
        "kvstore/state/access/test_access.py::test_removed_key_is_rejected_and_its_number_is_not_reused",
    ),
    "revoked-certificate": (
        "kvstore/system/tls/test_trust.py::test_revocation_is_immediate_and_survives_restart_and_restore",
        "kvstore/system/tls/test_trust.py::test_revoke_supports_older_option_and_prevents_lockout",
        "kvstore/system/tls/test_trust.py::test_revoked_node_is_disconnected_in_both_directions",
        "kvstore/server/listeners/test_relay.py::test_leader_rejects_relayed_write_with_revoked_certificate",
    ),
    "restored-key": (
        "kvstore/backup/test_restored_access.py::test_restore_to_before_a_break_in_keeps_the_attacker_out",
        "kvstore/backup/test_restored_access.py::test_key_removals_apply_across_gaps_and_damaged_files",
    ),
    "old-connection": (
        "kvstore/system/tls/test_trust.py::test_connection_closes_if_its_ca_is_removed_but_not_if_renewed",
        "kvstore/system/tls/test_trust.py::test_client_disconnects_when_it_stops_trusting_the_node_ca",
        "kvstore/system/tls/test_trust.py::test_connection_closes_when_its_certificate_or_ca_expires",
        "kvstore/system/tls/test_trust.py::test_node_issues_no_session_tickets",
    ),
    "old-subscriber": ("kvstore/redis/gateway/test_revoked_permissions.py",),
    "narrow-api-key": (
        "services/orders/staff/test_api_keys.py::test_each_scope_allows_only_its_documented_operations",
        "services/orders/staff/test_api_keys.py::test_warehouse_example_can_ship_but_not_refund",
    ),
    "writing-read": ("services/pages/staff/test_packing.py::test_reading_records_no_handover",),
    "revoked-api-key": (
        "services/orders/staff/test_api_keys.py::test_revocation_stops_in_flight_requests_in_another_process",
    ),
    "forged-link": (
        "services/orders/test_link_key.py::test_new_key_rejects_all_earlier_keys_and_guests_get_new_links",
        "services/orders/test_link_key.py::test_restore_does_not_bring_back_a_stolen_key",
    ),
    "restored-api-key": (
        "services/orders/staff/test_api_keys.py::test_restore_does_not_revive_a_revoked_key",
        "services/orders/staff/test_api_keys.py::test_restoring_accounts_disables_keys_created_since_the_backup",
    ),
    "forged-api-key": (
        "services/orders/staff/test_api_keys.py::test_secret_is_shown_once_and_never_stored_or_logged",
        "services/orders/staff/test_api_keys.py::test_forged_key_is_rejected_without_reading_its_record",
    ),
    "replaced-file": (
        "services/shared/test_renewed_secrets.py",
        "kvstore/server/access/test_access.py::test_client_reloads_secret_file",
    ),
    "shown-secret": (
        "kvstore/client/transport/test_url.py::test_parse_error_does_not_leak_secret",
        "kvstore/client/transport/test_url.py::test_malformed_access_key_is_rejected_without_leaking_secret",
        "services/shared/http/test_web.py::test_unexpected_error_reveals_nothing_to_the_client",
    ),
    # staff
    "former-staff": (
        "services/test_revoked_permissions.py::test_demoted_admin_is_rejected_immediately",
        "services/test_revoked_permissions.py::test_blocked_staff_cannot_change_prices",
        "services/test_revoked_permissions.py::test_stored_response_is_not_replayed_to_demoted_staff",
    ),
    "kept-api-key": (
        "services/orders/staff/test_api_keys.py::test_demoting_an_admin_permanently_disables_their_keys",
        "services/orders/staff/test_api_keys.py::test_key_creation_requires_an_admin_and_is_limited",
    ),
    "kept-subscription": (
        "services/test_persistent_access.py::test_demoting_admin_suspends_their_subscriptions",
        "services/test_persistent_access.py::test_user_events_suspend_order_service_subscriptions",
    ),
    "promotion": ("services/users/test_administration.py::test_administration_endpoints_require_a_sufficient_role",),
    "coupons": (
        "services/orders/prices/test_selling.py::test_guessing_coupon_codes_is_rate_limited",
        "services/orders/prices/test_selling.py::test_500_concurrent_buyers_redeem_exactly_100_coupons",
    ),
    "unpaid-stock": ("services/orders/checkout/test_budget.py",),
    "one-large-order": (
        "services/pages/shop/test_order_units.py",
        "services/pages/staff/test_decisions.py::test_new_public_shop_limits_the_units_in_an_order",
        "services/orders/checkout/test_customer_limit.py::test_order_and_customer_limits_are_enforced",
    ),
    "unpaid-mails": (
        "services/orders/emails/test_email_budget.py::test_hourly_budget_limits_emails_but_not_receipts",
        "services/orders/emails/test_email_budget.py::test_an_unverified_mailbox_gets_few_emails_and_no_cash_on_delivery",
    ),
    "mail-flood": (
        "services/orders/emails/test_email_budget.py::test_attacker_cannot_flood_a_mailbox",
        "services/shared/emails/test_mail.py::test_multipart_email_is_delivered_without_header_injection",
    ),
    "false-withdrawal": (
        "services/orders/fulfilment/test_withdrawals.py::test_unconfirmed_withdrawals_block_neither_shipping_nor_the_customer",
        "services/orders/fulfilment/test_withdrawals.py::test_withdrawal_without_the_order_link_is_recorded_but_not_applied",
        "services/orders/fulfilment/test_withdrawals.py::test_spam_and_floods_are_limited",
    ),
    "distributed-abuse": (
        "services/orders/payments/test_declines.py::test_declines_from_many_addresses_raise_an_alert",
        "services/users/test_email_abuse.py::test_many_emails_to_different_mailboxes_raise_an_alert",
        "services/users/test_email_abuse.py::test_dotted_gmail_variants_share_one_quota",
    ),
    "changed-after-release": (
        "services/orders/fulfilment/test_holds.py::test_address_change_puts_a_released_order_back_on_hold",
        "services/orders/fulfilment/test_holds.py::test_new_card_puts_a_released_order_back_on_hold",
    ),
    "free-cup": ("services/shared/store/test_audit_log.py::test_temporary_price_change_is_recorded",),
    "own-order": (
        "services/orders/staff/test_own_orders.py::test_staff_cannot_make_financial_decisions_on_their_own_order",
        "services/orders/staff/test_own_orders.py::test_shipping_own_order_is_flagged_and_writing_it_off_is_denied",
        "services/orders/staff/test_own_orders.py::test_order_with_a_staff_members_email_counts_as_their_own",
        "services/orders/staff/test_own_orders.py::test_admin_decision_on_their_own_order_is_flagged",
    ),
    "credit-from-nothing": (
        "services/orders/staff/test_own_orders.py::test_only_an_admin_can_refund_a_manual_payment_as_credit",
        "services/orders/staff/test_own_orders.py::test_auditor_detects_staff_who_bypass_the_permission_check",
    ),
    "false-seller": ("services/orders/staff/test_own_orders.py::test_only_admins_can_change_the_sellers_details",),
    "curiosity": (
        "services/shared/store/test_audit_log.py::test_order_changes_and_reads_of_customer_data_are_recorded",
        "services/test_revoked_permissions.py::test_every_read_of_personal_data_is_audited",
    ),
    "no-traces": (
        "services/shared/store/test_audit_log.py::test_erasing_staff_keeps_their_actions_but_not_their_ip_address",
    ),
    # a customer
    "other-customers": (
        "services/orders/test_order_endpoints.py::test_subresources_of_another_users_order_return_404",
        "services/orders/checkout/test_carts.py::test_another_users_cart_is_not_found",
        "services/users/test_users.py::test_another_users_account_is_not_found",
    ),
    "early-account": ("services/users/test_takeovers.py::test_promotion_requires_proof_of_mailbox_ownership",),
    "fill-the-store": ("services/shared/http/test_allowance.py",),
    "full-store": (
        "services/shared/store/test_full_store.py::test_existing_data_stays_usable_while_the_store_is_full",
        "services/shared/store/test_full_store.py::test_service_is_not_ready_while_the_store_is_full",
    ),
    "bait": ("services/users/test_email_abuse.py",),
    "who-is-here": (
        "services/users/test_users.py::test_wrong_password_and_unknown_email_get_the_same_response",
        "services/users/test_users.py::test_wrong_password_and_unknown_email_cost_the_same",
        "services/users/test_recovery.py::test_reset_request_does_not_reveal_whether_account_exists",
    ),
    "shared-cache": (
        "services/pages/serving/test_cache.py::test_cached_responses_never_leak_data_between_visitors",
        "services/pages/serving/test_cache.py::test_user_content_cannot_forge_a_personal_fragment",
        "services/pages/serving/test_cache.py::test_junk_urls_neither_evict_real_pages_nor_exhaust_memory",
    ),
    "foreign-form": (
        "services/pages/serving/test_cache.py::test_add_to_cart_without_token_requires_same_origin_headers",
        "services/pages/serving/test_safety.py::test_cross_site_forms_and_open_redirects_are_blocked",
        "services/pages/serving/test_safety.py::test_demo_controls_reject_non_local_requests",
    ),
    "planted-script": ("services/pages/serving/test_safety.py::test_user_input_is_escaped",),
    "closed-pages": ("services/pages/serving/test_safety.py::test_page_access_depends_on_role",),
    "false-payment": ("services/orders/test_order_endpoints.py::test_forged_webhook_is_rejected",),
    "hostile-receiver": (
        "services/shared/events/test_delivery.py::test_internal_addresses_are_blocked_in_every_notation",
        "services/shared/events/test_delivery.py::test_send_handles_endless_slow_and_redirect_responses",
        "services/shared/events/test_delivery.py::test_hung_receiver_does_not_delay_others_and_its_lag_is_reported",
    ),
    "hostile-file": (
        "services/orders/catalogue/import_export/test_importer.py::test_images_load_only_from_allowed_hosts_and_the_directory",
        "services/orders/catalogue/import_export/test_imports.py::test_import_stops_when_its_uploader_signs_out",
    ),
    "foreign-events": (
        "services/shared/events/test_reading.py::test_events_require_admin_or_current_subscription_token",
    ),
    # a program
    "foreign-records": (
        "kvstore/state/access/test_permissions_model.py",
        "kvstore/server/access/test_access.py::test_cluster_operations_require_admin_key",
        "kvstore/state/access/test_access.py::test_denial_names_missing_permission_and_changes_nothing",
    ),
    "taken-over": (
        "services/test_compromised_services.py",
        "services/shared/store/test_audit_log.py::test_stolen_access_key_cannot_hide_an_entry",
    ),
    "rewritten-log": ("kvstore/state/access/test_append.py",),
    "planted-link": (
        "services/admin/test_root.py::test_linked_mount_point_list_does_not_expose_its_target",
        "services/admin/test_root.py::test_restore_does_not_delete_through_a_link",
        "services/admin/test_root.py::test_chown_tree_rejects_links",
        "services/admin/test_backups.py::test_restore_reports_special_file_in_backup",
    ),
    "archive-path": ("services/admin/test_backups.py::test_restore_rejects_unexpected_paths_in_archive",),
    "foreign-leases": (
        "kvstore/state/access/test_access.py::test_lease_is_hidden_from_other_non_admin_keys",
        "kvstore/state/access/test_access.py::test_listing_lease_keys_requires_read_access_to_them",
        "kvstore/state/access/test_access.py::test_session_belongs_to_key_that_opened_it",
    ),
    # malformed input
    "requests": ("campaigns/security/test_ports.py::test_malformed_requests_do_not_crash_or_diverge_nodes",),
    "messages": ("campaigns/security/test_ports.py::test_malformed_peer_messages_are_decoded_or_rejected",),
    "handshakes": ("campaigns/security/test_ports.py::test_tampered_tls_handshake_never_delivers_forged_data",),
    "certificates": ("campaigns/security/test_ports.py::test_corrupt_certificate_error_includes_path",),
    "urls": ("campaigns/security/test_ports.py::test_malformed_url_never_leaks_its_secret",),
    "hostile-input": ("services/pages/serving/test_hostile_input.py",),
}


class Attack(Struct, frozen=True):
    """An attack. `goal` and `defence` are quoted from the page, with links removed."""

    name: str
    goal: str
    defence: str
    tests: tuple[str, ...]


def load_attacks() -> dict[str, Attack]:
    """Return all attacks in page order. Raises `KeyError` if one is missing from `TESTS`."""
    rows = _ROW.findall(re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", PAGE.read_text(encoding="utf-8")))
    return {name: Attack(name, goal, defence, TESTS[name]) for goal, defence, name in rows}
