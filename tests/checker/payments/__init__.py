"""Generates whole payments for PostPayments and GetPayment, and checks them together with the other operations."""
