"""The RPCs of PaymentService, under roles and owners."""
