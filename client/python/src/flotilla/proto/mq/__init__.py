"""The messages of the metadata services. `flotilla.mq.pb` has all of them."""
