//! The applications that fill the cluster, in the proportions of upstream's load test.

const PODS_PER_NODE: usize = 30;
const NODES_PER_NAMESPACE: usize = 100;

/// A Deployment with its ConfigMap.
pub struct Application {
    pub namespace: usize,
    /// Unique in the cluster.
    pub number: u16,
    pub replicas: u16,
}

impl Application {
    pub fn has_service(&self) -> bool {
        self.number.is_multiple_of(2)
    }
}

pub fn namespaces(nodes: u16) -> usize {
    usize::from(nodes).div_ceil(NODES_PER_NAMESPACE)
}

/// Puts a quarter of each namespace's pods in Deployments of 250 replicas, a quarter in ones of 30, and the rest in ones of 5.
pub fn plan(nodes: u16) -> Vec<Application> {
    let mut sizes = Vec::new();
    for namespace in 0..namespaces(nodes) {
        let pods =
            PODS_PER_NODE * NODES_PER_NAMESPACE.min(usize::from(nodes) - namespace * NODES_PER_NAMESPACE);
        let (large, medium) = (pods / 4 / 250, pods / 4 / 30);
        let small = (pods - 250 * large - 30 * medium) / 5;

        for (count, replicas) in [(large, 250), (medium, 30), (small, 5)] {
            sizes.extend(std::iter::repeat_n((namespace, replicas), count));
        }
    }

    let numbered = (0..).zip(sizes);
    numbered.map(|(number, (namespace, replicas))| Application { namespace, number, replicas }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_size_of_cluster_gets_thirty_pods_for_each_node() {
        for nodes in [1, 7, 100, 250, 5000] {
            let pods: usize = plan(nodes).iter().map(|application| usize::from(application.replicas)).sum();
            assert_eq!(pods, 30 * usize::from(nodes), "{nodes} nodes");
        }
    }
}
