"""scikit-learn's logistic regression as an oracle, in every supported version."""


def logistic_regression(penalty):
    """Return an estimator that minimizes the summed loss plus ``penalty / 2`` times the squared norm."""
    from sklearn.linear_model import LogisticRegression

    estimator = LogisticRegression(fit_intercept=False, tol=1e-10)
    if "alpha" in estimator.get_params():  # it replaces `C` in scikit-learn 1.10
        return estimator.set_params(alpha=penalty)
    return estimator.set_params(C=1 / penalty)
