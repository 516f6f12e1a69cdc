//! Whole-system tests: the real binary, real containers, stock kubectl, in a network namespace of their own. They need root,
//! containerd, runc, nft, ip and kubectl; a test fails where one is missing, unless `ISOPOD_SYSTEM_TESTS=off` leaves them out.
//!
//! All scenarios share one cluster and run in order; `system NAME` runs those whose name contains NAME.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod acme;
mod addresses;
mod adoption;
mod backups;
mod certificates;
mod claims;
mod cluster;
mod commands;
mod components;
mod compose;
mod console;
mod credentials;
mod devices;
mod dual_stack;
mod edge;
mod example;
mod faults;
mod hardening;
mod history;
mod joining;
mod kubectl;
mod leaving;
mod lifecycle;
mod load_balancers;
mod machine;
mod members;
mod moving_in;
mod network;
mod nodes;
mod pods;
mod recovery;
mod resizing;
mod runtimes;
mod secrets_encryption;
mod servers;
mod several;
mod shim_choice;
mod snapshots;
mod stopping;
mod undo;
mod volumes;
mod why;
mod workloads;
mod writing;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::time::Instant;

use cluster::Cluster;

type Scenario = (&'static str, fn(&Cluster));

/// In the order in which they run. The last ones stop the server and then the cluster.
const SCENARIOS: &[Scenario] = &[
    (
        "up_leaves_a_ready_node_and_a_private_kubeconfig",
        lifecycle::up_leaves_a_ready_node_and_a_private_kubeconfig,
    ),
    ("example_is_reached_by_name_address_and_port", example::is_reached_by_name_address_and_port),
    (
        "components_take_their_flags_and_serve_metrics",
        components::components_take_their_flags_and_serve_metrics,
    ),
    ("kubectl_shows", kubectl::shows),
    ("kubectl_changes", kubectl::changes),
    ("kubectl_rolls_out_and_back", kubectl::rolls_out_and_back),
    ("kubectl_reaches_into_containers", kubectl::reaches_into_containers),
    ("kubectl_copies_and_forwards", kubectl::copies_and_forwards),
    ("account_tokens_in_secrets", kubectl::account_tokens_in_secrets),
    ("pods_get_their_volumes_and_environment", pods::get_their_volumes_and_environment),
    ("pods_run_init_containers_and_restart", pods::run_init_containers_and_restart),
    ("pods_are_probed", pods::are_probed),
    ("pods_end_gracefully", pods::end_gracefully),
    ("pods_deleted_by_force_end_at_once", pods::deleted_by_force_end_at_once),
    ("static_pods_have_mirrors", pods::static_pods_have_mirrors),
    ("pods_are_limited_by_cgroups", pods::are_limited_by_cgroups),
    ("resizes_wait_for_room_and_free_it", resizing::resizes_wait_for_room_and_free_it),
    ("unschedulable_pods_say_why", pods::unschedulable_pods_say_why),
    ("load_balancers_and_ingresses_reach_services", network::load_balancers_and_ingresses_reach_services),
    ("edge_ingress_and_dns_are_confined", edge::ingress_and_dns_are_confined),
    ("edge_dns_serves_nodes_and_extra_hosts", edge::dns_serves_nodes_and_extra_hosts),
    (
        "edge_idle_connections_affect_neither_clients_nor_the_server",
        edge::idle_connections_affect_neither_clients_nor_the_server,
    ),
    ("network_policies_are_enforced", network::network_policies_are_enforced),
    ("why_probes_pods_and_reads_the_kubelets_messages", why::why_probes_pods_and_reads_the_kubelets_messages),
    ("claims_get_volumes_on_their_pods_node", workloads::claims_get_volumes_on_their_pods_node),
    ("volumes_files_outlive_mistakes_and_a_move", volumes::files_outlive_mistakes_and_a_move),
    ("autoscalers_follow_the_load", workloads::autoscalers_follow_the_load),
    ("plugins_give_devices_to_containers", devices::plugins_give_devices_to_containers),
    ("drivers_prepare_claimed_devices", claims::drivers_prepare_claimed_devices),
    ("pods_of_an_absent_driver_can_be_deleted", claims::pods_of_an_absent_driver_can_be_deleted),
    ("second_node_of_single_components_joins", nodes::second_node_of_single_components_joins),
    ("static_pods_start_without_an_api_server", nodes::static_pods_start_without_an_api_server),
    ("nodes_recover_from_faults", faults::nodes_recover_from_faults),
    ("a_machine_joins_with_a_token", joining::a_machine_joins_with_a_token),
    ("machines_that_may_not_join_log_why", joining::machines_that_may_not_join_log_why),
    ("one_machine_holds_a_cluster_of_three_nodes", joining::one_machine_holds_a_cluster_of_three_nodes),
    (
        "nodes_renew_certificates_before_they_expire",
        certificates::nodes_renew_certificates_before_they_expire,
    ),
    (
        "a_colleagues_kubeconfig_is_limited_and_can_be_revoked",
        credentials::a_colleagues_kubeconfig_is_limited_and_can_be_revoked,
    ),
    (
        "nothing_that_a_removed_server_held_stays_valid",
        credentials::nothing_that_a_removed_server_held_stays_valid,
    ),
    ("kubelets_refuse_a_revoked_administrator", credentials::kubelets_refuse_a_revoked_administrator),
    ("etcd_members_outlive_every_fault", members::etcd_members_outlive_every_fault),
    ("servers_join_with_their_own_token_only", servers::servers_join_with_their_own_token_only),
    (
        "secrets_are_encrypted_and_rotated_on_all_servers",
        secrets_encryption::secrets_are_encrypted_and_rotated_on_all_servers,
    ),
    ("console_works_in_a_browser", console::works_in_a_browser),
    ("history_tells_each_user_what_they_may_read", history::tells_each_user_what_they_may_read),
    ("undo_brings_back_a_namespace_with_its_files", undo::brings_back_a_namespace_with_its_files),
    (
        "compose_project_answers_over_https_and_keeps_its_files",
        compose::a_project_answers_over_https_and_keeps_its_files,
    ),
    ("history_is_complete_on_a_server_that_was_down", history::is_complete_on_a_server_that_was_down),
    ("the_hardened_example_meets_the_cis_benchmark", hardening::the_hardened_example_meets_the_cis_benchmark),
    ("three_servers_outlive_each_of_them", servers::three_servers_outlive_each_of_them),
    ("recovery_runbooks_work_as_printed", recovery::runbooks_work_as_printed),
    ("leaving_takes_objects_secrets_and_tokens_along", leaving::objects_secrets_and_tokens_come_along),
    ("recovery_joins_resume_and_flags_must_agree", recovery::joins_resume_and_flags_must_agree),
    ("acme_three_servers_share_and_renew_certificates", acme::three_servers_share_and_renew_certificates),
    (
        "snapshots_are_rehearsed_without_reaching_the_live_cluster",
        snapshots::a_rehearsal_cannot_reach_the_live_cluster,
    ),
    ("snapshots_outlive_their_server_in_s3", snapshots::outlive_their_server_in_s3),
    ("backups_let_databases_outlive_all_their_machines", backups::databases_outlive_all_their_machines),
    ("the_api_vip_follows_a_ready_server", addresses::the_api_vip_follows_a_ready_server),
    ("servers_change_their_addresses", addresses::servers_change_their_addresses),
    ("a_servers_node_has_its_role_and_version", lifecycle::a_servers_node_has_its_role_and_version),
    (
        "pods_and_services_have_addresses_of_both_families",
        dual_stack::pods_and_services_have_addresses_of_both_families,
    ),
    (
        "load_balancers_spread_connections_over_nodes",
        load_balancers::load_balancers_spread_connections_over_nodes,
    ),
    ("flags_images_and_ports_of_k3s_and_kind_work", moving_in::flags_images_and_ports_of_k3s_and_kind_work),
    ("k3s_is_adopted_and_gets_its_volume_back", adoption::k3s_is_adopted_and_gets_its_volume_back),
    (
        "down_ends_the_pods_in_a_runtime_that_was_there_before",
        runtimes::down_ends_the_pods_in_a_runtime_that_was_there_before,
    ),
    (
        "down_is_graceful_and_up_brings_the_same_node_back",
        stopping::down_is_graceful_and_up_brings_the_same_node_back,
    ),
    ("commands_touch_only_what_is_theirs", commands::touch_only_what_is_theirs),
    ("commands_reach_the_runtime_and_the_cluster", commands::reach_the_runtime_and_the_cluster),
    ("commands_take_their_flags_from_everywhere", commands::take_their_flags_from_everywhere),
    ("commands_print_to_whom_listens", commands::print_to_whom_listens),
    (
        "edge_no_request_fails_when_the_server_is_killed_or_upgraded",
        edge::no_request_fails_when_the_server_is_killed_or_upgraded,
    ),
    ("killed_server_leaves_pods_and_traffic_alone", lifecycle::killed_server_leaves_pods_and_traffic_alone),
    (
        "pods_outlive_a_fallback_to_containerds_shim_and_the_return",
        shim_choice::pods_outlive_a_fallback_to_containerds_shim_and_the_return,
    ),
    ("down_keeps_state_for_the_next_up", lifecycle::down_keeps_state_for_the_next_up),
    ("down_leaves_nothing_behind", lifecycle::down_leaves_nothing_behind),
];

fn main() -> ExitCode {
    // The flags of the standard test harness are accepted where they make sense here.
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if arguments.iter().any(|a| a == "--list") {
        SCENARIOS.iter().for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    let filters: Vec<&String> = arguments.iter().filter(|a| !a.starts_with('-')).collect();
    let chosen = |name: &str| filters.is_empty() || filters.iter().any(|f| name.contains(f.as_str()));
    let chosen: Vec<Scenario> = SCENARIOS.iter().copied().filter(|(name, _)| chosen(name)).collect();
    println!("\nrunning {} tests", chosen.len());
    if chosen.is_empty() || prerequisites::opted_out() {
        println!("test result: ok. 0 passed; 0 failed; {} ignored", chosen.len());
        return ExitCode::SUCCESS;
    }
    let mut failed = Vec::new();
    let mut passed = 0;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let cluster = Cluster::start();
        for (name, scenario) in &chosen {
            let begun = Instant::now();
            let outcome = catch_unwind(AssertUnwindSafe(|| scenario(&cluster)));
            let word = if outcome.is_ok() { "ok" } else { "FAILED" };
            println!("test {name} ... {word} ({:.1} s)", begun.elapsed().as_secs_f64());
            match outcome {
                Ok(()) => passed += 1,
                Err(_) => {
                    cluster.print_diagnostics();
                    failed.push(*name);
                }
            }
        }
    }));
    if outcome.is_err() {
        failed.push("the cluster itself");
    }
    let word = if failed.is_empty() { "ok" } else { "FAILED" };
    println!("\ntest result: {word}. {passed} passed; {} failed; 0 ignored", failed.len());
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
