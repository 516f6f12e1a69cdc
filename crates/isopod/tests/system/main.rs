//! Whole-system tests: the real binary, real containers, stock kubectl, in a network namespace of their own. They need root,
//! containerd, runc, nft, ip and kubectl; see the crate `prerequisites`. `.config/nextest.toml` sorts them into tiers.
//!
//! Each scenario has a sandbox and a cluster of its own. Add a new one to the first table that gives it enough, and
//! begin its name as an area in `scripts/test/areas.toml` does.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod acme;
mod addresses;
mod adoption;
mod backups;
mod certificates;
mod claims;
mod clients;
mod cluster;
mod cluster_flags;
mod commands;
mod components;
mod compose;
mod compose_lab;
mod console;
mod console_address;
mod credentials;
mod deleted_servers;
mod descriptors;
mod devices;
mod dual_stack;
mod edge;
mod every_command;
mod evidence;
mod example;
mod faults;
mod forms;
mod hardening;
mod helm;
mod history;
mod images;
mod joining;
mod kubectl;
mod lab;
mod leaving;
mod lifecycle;
mod links;
mod load_balancers;
mod machine;
mod members;
mod mixed;
mod monitoring;
mod moving_in;
mod network;
mod nodes;
mod own_faults;
mod pods;
mod pods_api;
mod private_ca;
mod programs;
mod projected_certificates;
mod protections;
mod raised_tags;
mod recovery;
mod recovery_with_nodes;
mod remote;
mod resizing;
mod runtimes;
#[path = "../sandbox/mod.rs"]
mod sandbox;
mod secrets_encryption;
mod servers;
mod several;
mod shared_settings;
mod shim_choice;
mod small_machine;
mod snapshots;
mod stopping;
mod storage_migration;
mod test_clusters;
mod tutorial;
mod undo;
mod updates;
mod volumes;
mod ways_back;
mod why;
mod wildcards;
mod workloads;
mod writing;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;

use cluster::Cluster;
use every_command::Kind;
use sandbox::Sandbox;
use sandbox::runner::{self, Test};

type Scenario = (&'static str, fn(&Cluster));

/// These start their own servers, if any.
const WITHOUT_SERVER: &[Scenario] = &[
    ("outside_programs_example_runs_with_real_mongodb", example::runs_with_real_mongodb),
    ("outside_programs_failed_updates_are_taken_back", updates::failed_ones_are_taken_back_with_their_data),
    ("outside_programs_updates_copy_data_without_backups", updates::data_returns_from_a_copy_on_the_node),
    ("outside_programs_undecided_updates_keep_their_release", updates::undecided_ones_keep_their_release),
    ("outside_programs_raised_tags_are_undone_with_their_data", raised_tags::are_undone_with_their_data),
    ("outside_programs_nightly_updates_post_their_outcomes", updates::nightly_ones_post_their_outcomes),
    (
        "failed_attempts_are_problems_until_they_succeed",
        own_faults::failed_attempts_are_problems_until_they_succeed,
    ),
    (
        "network_policies_that_cannot_hold_are_refused_and_reported",
        own_faults::policies_need_the_bridge_filter,
    ),
    (
        "outside_programs_wildcards_are_issued_by_dns_and_trusted_by_chromium",
        wildcards::are_issued_by_dns_and_trusted_by_chromium,
    ),
    ("outside_programs_tools_work_with_manifests", forms::with_manifests),
    ("outside_programs_tools_work_with_compose", forms::with_compose),
    ("outside_programs_tools_work_with_helm", forms::with_helm),
    ("outside_programs_tools_work_with_argo_cd", forms::with_argo_cd),
    ("outside_programs_real_patroni_fails_over_with_every_row", programs::patroni::fails_over_with_every_row),
    ("outside_programs_real_vault_admits_only_the_right_pod", programs::vault::admits_only_the_right_pod),
    ("outside_programs_real_jupyterhub_keeps_a_users_file", programs::jupyterhub::keeps_a_users_file),
    ("outside_programs_real_prometheus_discovers_the_cluster", programs::prometheus::discovers_the_cluster),
    ("outside_programs_real_traefik_takes_over_the_ingresses", programs::traefik::takes_over_the_ingresses),
    (
        "outside_programs_a_small_machine_kills_only_the_hungry_pod",
        small_machine::a_hungry_pod_is_killed_and_a_larger_application_is_not,
    ),
    (
        "plugins_of_the_network_find_a_runtime_after_up",
        shim_choice::up_waits_for_the_runtime_without_a_pod_network,
    ),
    ("volumes_files_outlive_mistakes_and_a_move", volumes::files_outlive_mistakes_and_a_move),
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
    (
        "helm_charts_keep_their_claims_through_every_change",
        helm::charts_keep_their_claims_through_every_change,
    ),
    ("etcd_members_outlive_every_fault", members::etcd_members_outlive_every_fault),
    (
        "secrets_are_encrypted_and_rotated_on_all_servers",
        secrets_encryption::secrets_are_encrypted_and_rotated_on_all_servers,
    ),
    ("secrets_are_encrypted_unasked", secrets_encryption::secrets_are_encrypted_unasked),
    ("recovery_deleted_servers_lose_their_keys", deleted_servers::lose_their_keys),
    ("recovery_only_a_deletion_erases_keys", deleted_servers::only_a_deletion_erases_keys),
    ("history_is_complete_on_a_server_that_was_down", history::is_complete_on_a_server_that_was_down),
    ("the_hardened_example_meets_the_cis_benchmark", hardening::the_hardened_example_meets_the_cis_benchmark),
    ("three_servers_outlive_each_of_them", servers::three_servers_outlive_each_of_them),
    ("recovery_runbooks_work_as_printed", recovery::runbooks_work_as_printed),
    ("recovery_runbooks_make_an_agent_a_server", recovery_with_nodes::an_agent_becomes_a_server),
    ("recovery_runbooks_renumber_the_network", recovery_with_nodes::the_whole_network_gets_new_addresses),
    ("leaving_takes_objects_secrets_and_tokens_along", leaving::objects_secrets_and_tokens_come_along),
    (
        "shared_settings_reach_a_new_server_but_no_restored_copy",
        shared_settings::reach_a_new_server_but_no_restored_copy,
    ),
    (
        "shared_settings_flags_reach_all_servers_while_the_api_answers",
        cluster_flags::reach_all_servers_while_the_api_answers,
    ),
    ("shared_settings_protections_hold_on_every_server", protections::hold_on_every_server),
    ("recovery_joins_resume_and_flags_must_agree", recovery::joins_resume_and_flags_must_agree),
    (
        "edge_the_console_outlives_a_server_and_belongs_to_no_tenant",
        console_address::outlives_a_server_and_belongs_to_no_tenant,
    ),
    ("acme_three_servers_share_and_renew_certificates", acme::three_servers_share_and_renew_certificates),
    (
        "snapshots_are_rehearsed_without_reaching_the_live_cluster",
        snapshots::a_rehearsal_cannot_reach_the_live_cluster,
    ),
    ("snapshots_outlive_their_server_in_s3", snapshots::outlive_their_server_in_s3),
    ("backups_let_databases_outlive_all_their_machines", backups::databases_outlive_all_their_machines),
    (
        "backups_restore_files_in_place_and_databases_as_a_copy",
        backups::restore_files_in_place_and_databases_as_a_copy,
    ),
    (
        "backups_return_a_site_with_its_database_and_their_images",
        ways_back::a_site_returns_with_its_database_and_their_images,
    ),
    ("backups_take_restores_back_with_and_without_the_repository", backups::restores_are_taken_back),
    ("a_laptop_manages_the_cluster_without_root", remote::a_laptop_manages_the_cluster_without_root),
    ("images_reach_every_node_from_a_laptop", images::reach_every_node_from_a_laptop),
    ("the_api_vip_follows_a_ready_server", addresses::the_api_vip_follows_a_ready_server),
    ("servers_change_their_addresses", addresses::servers_change_their_addresses),
    (
        "pods_and_services_have_addresses_of_both_families",
        dual_stack::pods_and_services_have_addresses_of_both_families,
    ),
    (
        "load_balancers_spread_connections_over_nodes",
        load_balancers::load_balancers_spread_connections_over_nodes,
    ),
    ("flags_images_and_ports_of_k3s_and_kind_work", moving_in::flags_images_and_ports_of_k3s_and_kind_work),
    (
        "down_is_graceful_and_up_brings_the_same_node_back",
        stopping::down_is_graceful_and_up_brings_the_same_node_back,
    ),
    (
        "test_clusters_own_their_files_ports_and_logs",
        test_clusters::ownership::own_their_files_ports_and_logs,
    ),
    (
        "test_clusters_end_with_their_command_or_without_their_directories",
        test_clusters::ownership::end_with_their_command_or_without_their_directories,
    ),
    (
        "test_clusters_forks_are_independent_of_each_other_and_their_template",
        test_clusters::forks::are_independent_of_each_other_and_their_template,
    ),
    (
        "test_clusters_three_servers_outlive_each_fault_and_a_restart",
        test_clusters::faults::three_servers_outlive_each_fault_and_a_restart,
    ),
    (
        "outside_programs_guide_leads_from_kind_to_a_fork_for_each_job",
        test_clusters::guide::leads_from_kind_to_a_fork_for_each_job,
    ),
    (
        "test_clusters_containers_files_are_saved_and_a_pushed_build_replaces_the_templates",
        test_clusters::container_files::are_saved_and_a_pushed_build_replaces_the_templates,
    ),
    (
        "test_clusters_start_from_a_released_template_file",
        test_clusters::released::template_file_starts_a_whole_fork,
    ),
    ("outside_programs_test_clusters_run_and_fork_without_root", test_clusters::rootless::run_and_fork),
    (
        "monitoring_ports_open_only_for_the_cluster_and_on_request",
        monitoring::ports_open_only_for_the_cluster_and_on_request,
    ),
    (
        "outside_programs_monitoring_sees_three_servers_and_their_faults",
        monitoring::prometheus_sees_three_servers_and_their_faults,
    ),
    ("every_command_has_a_row", every_command::has_a_row),
    ("every_command_acts_on_the_default_cluster", |cluster| every_command::acts_on(cluster, Kind::Default)),
    ("every_command_acts_on_a_named_cluster", |cluster| every_command::acts_on(cluster, Kind::Named)),
    ("every_command_acts_on_a_cluster_of_several_nodes", |cluster| {
        every_command::acts_on(cluster, Kind::Nodes)
    }),
    ("every_command_acts_on_a_remote_cluster", |cluster| every_command::acts_on(cluster, Kind::Remote)),
    ("commands_take_their_flags_from_everywhere", commands::take_their_flags_from_everywhere),
    ("commands_print_to_whom_listens", commands::print_to_whom_listens),
    ("config_check_names_settings_without_effect", commands::config_check_names_settings_without_effect),
];

/// These get a running server, whose node has no images.
const WITH_SERVER: &[Scenario] = &[
    ("storage_migration_frees_a_crd_of_its_old_version", storage_migration::frees_a_crd_of_its_old_version),
    (
        "up_leaves_a_ready_node_and_a_private_kubeconfig",
        lifecycle::up_leaves_a_ready_node_and_a_private_kubeconfig,
    ),
    ("account_tokens_in_secrets", kubectl::account_tokens_in_secrets),
    ("edge_ingress_and_dns_are_confined", edge::ingress_and_dns_are_confined),
    ("edge_dns_serves_nodes_and_extra_hosts", edge::dns_serves_nodes_and_extra_hosts),
    ("pods_of_an_absent_driver_can_be_deleted", claims::pods_of_an_absent_driver_can_be_deleted),
    ("static_pods_start_without_an_api_server", nodes::static_pods_start_without_an_api_server),
    ("a_machine_joins_with_a_token", joining::a_machine_joins_with_a_token),
    ("machines_that_may_not_join_log_why", joining::machines_that_may_not_join_log_why),
    ("kubelets_refuse_a_revoked_administrator", credentials::kubelets_refuse_a_revoked_administrator),
    ("servers_join_with_their_own_token_only", servers::servers_join_with_their_own_token_only),
    ("a_servers_node_has_its_role_and_version", lifecycle::a_servers_node_has_its_role_and_version),
    ("k3s_is_adopted_and_gets_its_volume_back", adoption::k3s_is_adopted_and_gets_its_volume_back),
    (
        "down_ends_the_pods_in_a_runtime_that_was_there_before",
        runtimes::down_ends_the_pods_in_a_runtime_that_was_there_before,
    ),
    ("commands_touch_only_what_is_theirs", commands::touch_only_what_is_theirs),
];

/// The node has the image of BusyBox.
const WITH_BUSYBOX: &[Scenario] = &[
    ("kubectl_reaches_into_containers", kubectl::reaches_into_containers),
    ("outside_programs_clients_java_lists_watches_and_streams", clients::java_works),
    ("outside_programs_clients_python_lists_watches_and_streams", clients::python_works),
    ("outside_programs_clients_javascript_lists_watches_and_streams", clients::javascript_works),
    ("pods_get_their_volumes_and_environment", pods::get_their_volumes_and_environment),
    ("pods_run_init_containers_and_restart", pods::run_init_containers_and_restart),
    (
        "pods_get_trust_bundles_and_certificates",
        projected_certificates::pods_get_trust_bundles_and_certificates,
    ),
    ("pods_api_follows_a_pod_through_its_life", pods_api::follows_a_pod_through_its_life),
    ("pods_end_gracefully", pods::end_gracefully),
    ("pods_deleted_by_force_end_at_once", pods::deleted_by_force_end_at_once),
    ("static_pods_have_mirrors", pods::static_pods_have_mirrors),
    ("pods_are_limited_by_cgroups", pods::are_limited_by_cgroups),
    ("pods_have_their_layers_measured_and_limited", pods::have_their_layers_measured_and_limited),
    ("resizes_wait_for_room_and_free_it", resizing::resizes_wait_for_room_and_free_it),
    ("unschedulable_pods_say_why", pods::unschedulable_pods_say_why),
    ("volumes_an_images_volume_hides_no_claim", volumes::an_images_volume_hides_no_claim),
    (
        "volumes_a_dead_mount_is_named_and_blocks_no_restart",
        volumes::a_dead_mount_is_named_and_blocks_no_restart,
    ),
    ("claims_get_volumes_on_their_pods_node", workloads::claims_get_volumes_on_their_pods_node),
    ("autoscalers_follow_the_load", workloads::autoscalers_follow_the_load),
    ("plugins_give_devices_to_containers", devices::plugins_give_devices_to_containers),
    ("drivers_prepare_claimed_devices", claims::drivers_prepare_claimed_devices),
    ("nodes_recover_from_faults", faults::nodes_recover_from_faults),
    ("console_works_in_a_browser", console::works_in_a_browser),
    (
        "console_published_restarts_an_application_from_a_phone",
        console::published_restarts_an_application_from_a_phone,
    ),
    ("evidence_outlasts_pods_but_not_namespaces", evidence::outlasts_pods_but_not_namespaces),
    ("history_tells_each_user_what_they_may_read", history::tells_each_user_what_they_may_read),
    ("links_stay_with_their_application_while_broken", links::stay_with_their_application_while_broken),
    ("undo_brings_back_a_namespace_with_its_files", undo::brings_back_a_namespace_with_its_files),
    ("commands_reach_the_runtime_and_the_cluster", commands::reach_the_runtime_and_the_cluster),
    (
        "pods_outlive_a_fallback_to_containerds_shim_and_the_return",
        shim_choice::pods_outlive_a_fallback_to_containerds_shim_and_the_return,
    ),
    (
        "a_pod_leaves_a_runtime_that_is_gone_when_its_container_exits",
        shim_choice::a_pod_leaves_a_runtime_that_is_gone_when_its_container_exits,
    ),
    ("pods_outlive_an_update_of_containerd", shim_choice::pods_outlive_an_update_of_containerd),
    ("a_container_never_runs_beside_its_successor", shim_choice::a_container_never_runs_beside_its_successor),
    (
        "probes_and_hooks_do_not_wait_for_their_children",
        shim_choice::probes_and_hooks_do_not_wait_for_their_children,
    ),
];

/// The node has the images of BusyBox and nginx.
const WITH_NGINX: &[Scenario] = &[
    (
        "components_take_their_flags_and_serve_metrics",
        components::components_take_their_flags_and_serve_metrics,
    ),
    ("kubectl_shows", kubectl::shows),
    ("kubectl_changes", kubectl::changes),
    ("kubectl_rolls_out_and_back", kubectl::rolls_out_and_back),
    ("kubectl_copies_and_forwards", kubectl::copies_and_forwards),
    ("pods_are_probed", pods::are_probed),
    (
        "outside_programs_chromium_trusts_further_sites_after_one_import",
        private_ca::chromium_trusts_further_sites_after_one_import,
    ),
    ("load_balancers_and_ingresses_reach_services", network::load_balancers_and_ingresses_reach_services),
    (
        "edge_idle_connections_affect_neither_clients_nor_the_server",
        edge::idle_connections_affect_neither_clients_nor_the_server,
    ),
    ("network_policies_are_enforced", network::network_policies_are_enforced),
    ("why_probes_pods_and_reads_the_kubelets_messages", why::why_probes_pods_and_reads_the_kubelets_messages),
    ("second_node_of_single_components_joins", nodes::second_node_of_single_components_joins),
    (
        "compose_copies_dockers_volumes_once_and_replicas_keep_theirs",
        compose_lab::dockers_volumes_are_copied_once_and_replicas_keep_theirs,
    ),
    ("compose_projects_share_names_volumes_and_a_vpn", compose_lab::projects_share_names_volumes_and_a_vpn),
    (
        "compose_container_keeps_its_files_until_it_is_recreated",
        compose_lab::a_container_keeps_its_files_until_it_is_recreated_and_its_tmpfs_for_one_run,
    ),
    (
        "compose_project_answers_over_https_and_keeps_its_files",
        compose::a_project_answers_over_https_and_keeps_its_files,
    ),
    (
        "edge_no_request_fails_when_the_server_is_killed_or_upgraded",
        edge::no_request_fails_when_the_server_is_killed_or_upgraded,
    ),
];

/// The node runs examples/two-services.
const WITH_EXAMPLE: &[Scenario] = &[
    ("example_is_reached_by_name_address_and_port", example::is_reached_by_name_address_and_port),
    ("outside_programs_tutorial_works_as_printed", tutorial::works_as_printed),
    ("killed_server_leaves_pods_and_traffic_alone", lifecycle::killed_server_leaves_pods_and_traffic_alone),
    (
        "up_restart_applies_flags_and_leaves_pods_alone",
        lifecycle::up_restart_applies_flags_and_leaves_pods_alone,
    ),
    ("down_keeps_state_for_the_next_up", lifecycle::down_keeps_state_for_the_next_up),
    ("down_leaves_nothing_behind", lifecycle::down_leaves_nothing_behind),
];

fn main() -> ExitCode {
    let groups: [(&[Scenario], fn(&Cluster)); 6] = [
        (WITHOUT_SERVER, |_| ()),
        (mixed::SCENARIOS, |_| ()),
        (WITH_SERVER, |cluster| cluster.start(&[])),
        (WITH_BUSYBOX, |cluster| cluster.start(&["busybox.tar"])),
        (WITH_NGINX, |cluster| cluster.start(&["busybox.tar", "nginx.tar"])),
        (WITH_EXAMPLE, example::start),
    ];

    let mut tests = Vec::new();
    for (scenarios, set_up) in groups {
        for &(name, scenario) in scenarios {
            let test = Test::new(name, move |sandbox| passes(sandbox, set_up, scenario));
            tests.push(Test { prepare: downloads(name), ..test });
        }
    }

    runner::main(tests)
}

fn downloads(scenario: &str) -> fn() {
    let by_prefix: &[(&str, fn())] = &[
        ("backups_", backups::build_image),
        ("console_", console::install_tools),
        ("outside_programs_guide_", || programs::images::KOPF.build()),
        ("outside_programs_real_patroni_", || programs::images::PATRONI.build()),
        ("outside_programs_real_vault_", || programs::images::VAULT.build()),
        ("outside_programs_real_jupyterhub_", || programs::images::JUPYTERHUB.build()),
        ("outside_programs_monitoring_", || programs::images::PROMETHEUS.build()),
        ("outside_programs_real_prometheus_", || programs::images::PROMETHEUS.build()),
        ("outside_programs_real_traefik_", || programs::images::TRAEFIK.build()),
    ];
    by_prefix.iter().find(|(prefix, _)| scenario.starts_with(prefix)).map_or(|| (), |(_, download)| *download)
}

fn passes(sandbox: &Sandbox, set_up: fn(&Cluster), scenario: fn(&Cluster)) -> bool {
    let cluster = Cluster::new(sandbox);
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        set_up(&cluster);
        scenario(&cluster);
    }));

    if cluster.data_dir().exists() {
        if outcome.is_ok() {
            cluster.down(true);
            lifecycle::nothing_is_left(&cluster);
        } else {
            cluster.print_diagnostics();
        }
    }

    outcome.is_ok()
}
