//! What all commands share to talk to their user.
