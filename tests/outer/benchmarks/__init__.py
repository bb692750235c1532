"""Measurements that print their figures. No run includes them, because they need a release build and an idle machine."""
