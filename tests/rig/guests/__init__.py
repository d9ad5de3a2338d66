"""The guests that scenarios can run besides those in microvm/, and the clients that control them."""
