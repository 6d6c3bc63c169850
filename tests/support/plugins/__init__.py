"""Models, transforms and reducers as users write them, sound or faulty."""
