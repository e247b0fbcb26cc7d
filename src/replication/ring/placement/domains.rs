//! The tree of failure domains, and how many replicas of a partition each domain holds.
//!
//! The root contains all nodes and its children are the regions. A region with several zones has them as its children.
//! Each domain spreads its replicas over its children as evenly as their sizes allow: with K replicas and Z children, a
//! child holds K / Z of them, rounded down or up. If a child has too few nodes for that, the others share the rest.

use std::ops::Range;

use sloop_wire::ring::region_of;

use crate::ring::LayoutNode;

/// The index of the domain that contains all nodes.
pub(crate) const ROOT: usize = 0;

/// The whole cluster, a region or a zone.
pub(crate) struct Domain<'a> {
    pub(crate) name: &'a str,
    pub(crate) parent: Option<usize>,
    /// Indices into [`Domains::all`]. A zone has none.
    pub(crate) children: Range<usize>,
    /// Positions in [`Domains::order`].
    pub(crate) nodes: Range<usize>,
    /// Minimum number of replicas of each partition.
    pub(crate) min: usize,
    /// Maximum number of replicas of each partition.
    pub(crate) max: usize,
}

/// The failure domains of a layout.
pub(crate) struct Domains<'a> {
    /// Each domain follows its parent.
    pub(crate) all: Vec<Domain<'a>>,
    /// The indices of the layout's nodes, ordered so that those of one domain are consecutive.
    pub(crate) order: Vec<usize>,
}

impl<'a> Domains<'a> {
    /// Builds the tree for `replicas` replicas per partition, which must not exceed the number of nodes.
    pub(crate) fn new(nodes: &'a [LayoutNode], replicas: usize) -> Domains<'a> {
        let mut order: Vec<usize> = (0..nodes.len()).collect();
        order.sort_by_key(|&i| (region_of(&nodes[i].zone), &nodes[i].zone));
        let zones: Vec<&str> = order.iter().map(|&i| &*nodes[i].zone).collect();
        let regions: Vec<&str> = zones.iter().copied().map(region_of).collect();
        let root =
            Domain { name: "", parent: None, children: 0..0, nodes: 0..nodes.len(), min: replicas, max: replicas };
        let mut domains = Domains { all: vec![root], order };
        domains.split(ROOT, &regions);
        for region in domains.all[ROOT].children.clone() {
            let nodes = &domains.all[region].nodes;
            if zones[nodes.start] != zones[nodes.end - 1] {
                domains.split(region, &zones);
            }
        }
        // A sole zone gets all replicas whatever its minimum. With a minimum of 1, the search gives every partition a
        // replica before it completes any.
        if let [_, zone] = &mut domains.all[..] {
            zone.min = 1;
        }
        domains
    }

    /// Gives a domain one child for each distinct name among its nodes. `names` is indexed by position.
    fn split(&mut self, parent: usize, names: &[&'a str]) {
        let Domain { ref nodes, min, max, .. } = self.all[parent];
        let mut start = nodes.start;
        let groups: Vec<&[&str]> = names[nodes.clone()].chunk_by(|one, next| one == next).collect();
        let capacity = |limit: usize| groups.iter().map(|group| group.len().min(limit)).sum::<usize>();
        let floor = (0..=min).rfind(|&limit| capacity(limit) <= min).unwrap_or(0);
        let ceil = (0..=max).find(|&limit| capacity(limit) >= max).unwrap_or(max);
        self.all[parent].children = self.all.len()..self.all.len() + groups.len();
        for group in &groups {
            self.all.push(Domain {
                name: group[0],
                parent: Some(parent),
                children: 0..0,
                nodes: start..start + group.len(),
                min: floor.min(group.len()),
                max: ceil.min(group.len()),
            });
            start += group.len();
        }
    }

    /// Returns a domain followed by those that contain it.
    pub(crate) fn ancestry(&self, domain: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(domain), |&domain| self.all[domain].parent)
    }

    /// Returns the zone of the node at each position.
    pub(crate) fn zones(&self) -> Vec<usize> {
        let mut zones = vec![ROOT; self.order.len()];
        for (index, domain) in self.all.iter().enumerate() {
            zones[domain.nodes.clone()].fill(index);
        }
        zones
    }
}
