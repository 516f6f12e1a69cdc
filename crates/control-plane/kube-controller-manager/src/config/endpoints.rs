//! Size limits and batch periods of the endpoints controllers.

use std::time::Duration;

use clap::value_parser;
use component::flags::duration;

#[derive(Clone, Debug, PartialEq, clap::Args)]
pub struct EndpointSettings {
    /// How long changes to pods are batched before Endpoints are written.
    #[arg(long, default_value = "0s", value_parser = duration, value_name = "DURATION")]
    pub endpoint_updates_batch_period: Duration,
    /// How long changes to pods are batched before EndpointSlices are written.
    #[arg(long, default_value = "0s", value_parser = duration, value_name = "DURATION")]
    pub endpointslice_updates_batch_period: Duration,
    /// How long changes to Endpoints are batched before they are mirrored.
    #[arg(long, default_value = "0s", value_parser = duration, value_name = "DURATION")]
    pub mirroring_endpointslice_updates_batch_period: Duration,
    /// Maximum number of endpoints in an EndpointSlice.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u16).range(1..=1000), value_name = "N")]
    pub max_endpoints_per_slice: u16,
    /// Maximum number of endpoints mirrored from one Endpoints subset.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u16).range(1..=1000), value_name = "N")]
    pub mirroring_max_endpoints_per_subset: u16,
}

impl Default for EndpointSettings {
    fn default() -> EndpointSettings {
        EndpointSettings {
            endpoint_updates_batch_period: Duration::ZERO,
            endpointslice_updates_batch_period: Duration::ZERO,
            mirroring_endpointslice_updates_batch_period: Duration::ZERO,
            max_endpoints_per_slice: 100,
            mirroring_max_endpoints_per_subset: 1000,
        }
    }
}
