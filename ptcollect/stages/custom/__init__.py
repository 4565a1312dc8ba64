"""The checks of custom stages, which run only in calls whose pipeline has custom code."""
