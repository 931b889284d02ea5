//! The endpoints of the CA, certificates, invitations and thefts.

use super::declaration::endpoints;
use super::description::NO_LEADER;
use crate::identities::{
    AdoptRequest, AuthorityView, CertificateRequest, CertificateView, InvitationRequest, InvitationView,
    NewCertificate, NewInvitation, RevokeRequest, RotationRequest, TheftRequest, TheftsView,
};

endpoints! {
    tag: "tokens";

    /// Returns the state of the CA.
    GetAuthority {
        route: Get "/authority",
        requires: Cluster(Read),
        response: AuthorityView,
        statuses: [200 => "The state of the CA", 409 => "The cluster does not use TLS", NO_LEADER],
    }

    /// Copies the key of the nodes' CA to every node, so that each can invite nodes and renew its
    /// certificate.
    AdoptAuthority<'a> {
        route: Put "/authority",
        requires: Cluster(Admin),
        body: &'a AdoptRequest,
        response: AuthorityView,
        statuses: [
            200 => "The state of the CA",
            409 => "The cluster does not use TLS, or its CA is being replaced",
            NO_LEADER,
        ],
    }

    /// Takes a step in the replacement of the CA. Every node holds the new CA's key.
    RotateAuthority<'a> {
        route: Post "/authority/rotation",
        requires: Cluster(Admin),
        body: &'a RotationRequest,
        response: AuthorityView,
        statuses: [200 => "The state of the CA", 409 => "The step is not possible now", NO_LEADER],
    }

    /// Returns the members' keys, the certificates that the cluster has issued or accepted, and the revoked
    /// keys.
    ///
    /// A certificate that was signed outside the cluster is listed from its first use on.
    ListCertificates {
        route: Get "/certificates",
        requires: Cluster(Admin),
        response: Vec<CertificateView>,
        statuses: [
            200 => "The certificates. A key is repeated for each credential that has renewed it",
            409 => "The cluster does not use TLS",
            NO_LEADER,
        ],
    }

    /// Issues and records a certificate. During a rotation, a client gets one from the new CA as soon as all
    /// nodes trust that.
    IssueCertificate<'a> {
        route: Post "/certificates",
        requires: Cluster(Admin),
        body: &'a CertificateRequest,
        response: NewCertificate,
        statuses: [
            200 => "The certificate",
            409 => "The cluster does not hold the key of its CA, or the holder's key is revoked",
            NO_LEADER,
        ],
    }

    /// Revokes a key. Within seconds, the nodes reject all its certificates, also on open connections.
    ///
    /// A member whose key is revoked counts as down, and rotations leave it out.
    RevokeCertificate<'a> {
        route: Post "/certificates/revoke",
        requires: Cluster(Admin),
        body: &'a RevokeRequest,
        response: AuthorityView,
        statuses: [
            200 => "The state of the CA",
            404 => "No certificate has this key",
            409 => "This node uses the key, or a member that the quorum needs",
            NO_LEADER,
        ],
    }

    /// Returns the invitations. Each is listed until a week after its expiry.
    ListInvitations {
        route: Get "/invitations",
        requires: Cluster(Admin),
        response: Vec<InvitationView>,
        statuses: [200 => "The invitations, oldest first and without their secrets", NO_LEADER],
    }

    /// Invites a node, a client or a worker.
    CreateInvitation<'a> {
        route: Post "/invitations",
        requires: Cluster(Admin),
        body: &'a InvitationRequest,
        response: NewInvitation,
        statuses: [
            201 => "The invitation",
            404 => "The directory or the user does not exist",
            409 => "The cluster lacks TLS or the key of its CA, the node is a member, or a limit is reached",
            NO_LEADER,
        ],
    }

    /// Revokes an invitation, and the token or the key with which it was redeemed.
    RevokeInvitation<'a> {
        route: Delete "/invitations/{id}",
        requires: Cluster(Admin),
        parameters: { id: &'a str = "The invitation's ID, in hexadecimal" },
        statuses: [
            204 => "The invitation was revoked",
            404 => "There is no such invitation",
            409 => "The invited node is a member",
            NO_LEADER,
        ],
    }

    /// Returns the machines that were reported as stolen.
    ListThefts {
        route: Get "/thefts",
        requires: Cluster(Admin),
        response: TheftsView,
        statuses: [200 => "The thefts", NO_LEADER],
    }

    /// Shuts out a stolen machine. `quorumfs stolen` also finds and revokes its tokens, removes a member, and
    /// finishes the rotation.
    ReportTheft<'a> {
        route: Post "/thefts",
        requires: Cluster(Admin),
        body: &'a TheftRequest,
        response: TheftsView,
        statuses: [
            200 => "The keys are revoked, and the secrets that a node knows are replaced",
            404 => "No certificate has one of the keys",
            409 => "The cluster does not use TLS, this node uses one of the keys, or the quorum needs the member",
            NO_LEADER,
        ],
    }
}
