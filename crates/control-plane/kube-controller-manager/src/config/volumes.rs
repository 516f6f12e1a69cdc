//! Settings of the volume binder, its recycler and the attach/detach controller.

#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct VolumeSettings {
    /// Request volumes from provisioners for claims that match no existing volume.
    #[arg(long, num_args = 0..=1, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub enable_dynamic_provisioning: bool,
    /// Keep mounted volumes attached to an unhealthy node until it is tainted as out of service.
    #[arg(long, num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub disable_force_detach_on_timeout: bool,
    /// Manifest of the pod that recycles NFS volumes.
    #[arg(long, value_name = "FILE")]
    pub pv_recycler_pod_template_filepath_nfs: Option<String>,
    /// Shortest deadline of a pod that recycles NFS volumes.
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    pub pv_recycler_minimum_timeout_nfs: i32,
    /// Deadline per GiB of a pod that recycles NFS volumes.
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub pv_recycler_increment_timeout_nfs: i32,
    /// Manifest of the pod that recycles hostPath volumes.
    #[arg(long, value_name = "FILE")]
    pub pv_recycler_pod_template_filepath_hostpath: Option<String>,
    /// Shortest deadline of a pod that recycles hostPath volumes.
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    pub pv_recycler_minimum_timeout_hostpath: i32,
    /// Deadline per GiB of a pod that recycles hostPath volumes.
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub pv_recycler_timeout_increment_hostpath: i32,
}

impl Default for VolumeSettings {
    fn default() -> VolumeSettings {
        VolumeSettings {
            enable_dynamic_provisioning: true,
            disable_force_detach_on_timeout: false,
            pv_recycler_pod_template_filepath_nfs: None,
            pv_recycler_minimum_timeout_nfs: 300,
            pv_recycler_increment_timeout_nfs: 30,
            pv_recycler_pod_template_filepath_hostpath: None,
            pv_recycler_minimum_timeout_hostpath: 60,
            pv_recycler_timeout_increment_hostpath: 30,
        }
    }
}
